//! Chooses a node's driver.
//!
//! `Driver` has no variant for epoll, so `Driver::Ring` means io_uring where that is allowed
//! and epoll elsewhere. The `driver` setting names a `DriverKind` instead, and a node that sets it never falls back
//! to epoll.

use super::probe::{self, Need, ProbeError};
use crate::config::DriverKind;
use crate::error::OpenError;
use std::sync::Once;

const ON_EPOLL: &str = "this node runs on epoll. The ring has lower latency for single writes, uses less CPU, and \
                        needs no threads for the WAL. Set `driver = \"epoll\"` to silence this warning";

/// Calls `open` with the driver for a node whose settings name this driver, or none.
///
/// The probe's ring is tiny, so the cores' rings may still exceed the limit on locked memory. A node that names no
/// driver is then opened again on epoll.
pub(crate) fn with_chosen<T>(
    named: Option<DriverKind>,
    open: impl Fn(DriverKind) -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    let opened = open(choose(named)?);
    if named.is_none()
        && let Err(OpenError::Spawn(error)) = &opened
        && let Some(rejection) = error.get_ref().and_then(|cause| cause.downcast_ref::<ProbeError>())
    {
        warn_once(&format!("{rejection}. So {ON_EPOLL}"));
        return open(DriverKind::Epoll);
    }
    opened
}

/// Returns the driver for a node whose settings name this driver, or none. If the node does not get its preferred
/// driver, a warning is logged once per process.
///
/// # Errors
/// Fails if the named driver needs io_uring and that is unavailable.
pub(super) fn choose(named: Option<DriverKind>) -> Result<DriverKind, ProbeError> {
    let (driver, warning) = decide(named, cfg!(feature = "glommio"), probe::check)?;
    if let Some(warning) = warning {
        warn_once(&warning);
    }
    Ok(driver)
}

fn warn_once(warning: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| tracing::warn!("{warning}"));
}

fn decide(
    named: Option<DriverKind>,
    has_glommio: bool,
    check: impl Fn(&[Need]) -> Result<(), ProbeError>,
) -> Result<(DriverKind, Option<String>), ProbeError> {
    const NO_GLOMMIO: &str =
        "this node runs on the ring, because Floe was built without glommio: enable its feature `glommio`";
    match named {
        None => Ok(match check(probe::FOR_RING) {
            Ok(()) => (DriverKind::Ring, None),
            Err(rejection) => (DriverKind::Epoll, Some(format!("{rejection}. So {ON_EPOLL}"))),
        }),
        Some(DriverKind::Epoll) => Ok((DriverKind::Epoll, None)),
        Some(DriverKind::Glommio) if has_glommio => {
            check(probe::FOR_GLOMMIO).map(|()| (DriverKind::Glommio, None))
        }
        Some(named) => {
            let warning = (named == DriverKind::Glommio).then(|| NO_GLOMMIO.into());
            check(probe::FOR_RING).map(|()| (DriverKind::Ring, warning))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DriverKind::{Epoll, Glommio, Ring};

    #[test]
    fn only_auto_driver_falls_back_to_epoll() {
        let forbidden = |named| decide(named, true, |_| Err(ProbeError::Forbidden));
        let (driver, warning) = forbidden(None).unwrap();
        assert!(driver == Epoll && warning.unwrap().contains("allow io_uring_setup"));
        assert_eq!(forbidden(Some(Epoll)), Ok((Epoll, None)));
        assert_eq!(
            [Ring, Glommio].map(|named| forbidden(Some(named))),
            [const { Err(ProbeError::Forbidden) }; 2]
        );
        assert_eq!(decide(None, true, |_| Ok(())), Ok((Ring, None)));
    }

    #[test]
    fn auto_driver_falls_back_to_epoll_if_rings_exceed_locked_memory() {
        if probe::tests::is_skipped() {
            return;
        }
        let open = |driver| match driver {
            Epoll => Ok(driver),
            _ => Err(OpenError::Spawn(probe::ring_error(&std::io::Error::from_raw_os_error(libc::ENOMEM)))),
        };
        assert_eq!(with_chosen(None, open).unwrap(), Epoll);
        let error = with_chosen(Some(Ring), open).unwrap_err().to_string();
        assert!(error.contains("RLIMIT_MEMLOCK"), "{error}");
    }

    #[test]
    fn build_without_glommio_uses_the_ring_and_warns() {
        assert_eq!(decide(Some(Glommio), true, |_| Ok(())), Ok((Glommio, None)));
        let (driver, warning) = decide(Some(Glommio), false, |_| Ok(())).unwrap();
        assert!(driver == Ring && warning.unwrap().contains("feature `glommio`"));
    }
}
