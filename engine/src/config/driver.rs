//! The `driver` setting, which selects the I/O backend.

use super::value::{Value, ValueError};
use super::{DriverKind, Unit};

/// The I/O drivers that can be selected in a [`Config`](super::Config).
///
/// The `driver` setting of [`Settings`](super::Settings) can instead name any [`DriverKind`]. There is no fallback
/// in that case: the node uses exactly that driver or fails to open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Driver {
    /// [`DriverKind::Ring`], or [`DriverKind::Epoll`] if io_uring is unavailable.
    #[default]
    Ring,
    /// [`DriverKind::Glommio`].
    Glommio,
}

impl From<Driver> for DriverKind {
    fn from(driver: Driver) -> Self {
        match driver {
            Driver::Ring => Self::Ring,
            Driver::Glommio => Self::Glommio,
        }
    }
}

/// The value of the `driver` setting. `None` means "auto".
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NamedDriver(pub(super) Option<DriverKind>);

impl NamedDriver {
    /// Combines this value with the `driver` field of the `Config`. If the two disagree, the field wins.
    pub(super) fn merged_with(self, driver: Driver) -> Self {
        if driver == self.in_config() {
            return self;
        }
        match driver {
            Driver::Ring => Self(None),
            Driver::Glommio => Self(Some(DriverKind::Glommio)),
        }
    }

    /// The closest value that a `Config` can represent.
    pub(super) fn in_config(self) -> Driver {
        if self.0 == Some(DriverKind::Glommio) { Driver::Glommio } else { Driver::Ring }
    }
}

impl Value for Option<DriverKind> {
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError> {
        let all = [None, Some(DriverKind::Ring), Some(DriverKind::Epoll), Some(DriverKind::Glommio)];
        let found = all.into_iter().find(|named| named.text(unit) == text);
        *self = found.ok_or_else(|| ValueError::Driver(text.into()))?;
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        self.map_or_else(|| "auto".into(), |driver| driver.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Settings;
    use super::*;

    #[test]
    fn driver_field_and_driver_setting_stay_in_sync() {
        let mut settings = Settings::default();
        assert_eq!(settings.named_driver(), None);
        settings.set("driver", "glommio").unwrap();
        assert_eq!(settings.config.driver, Driver::Glommio);
        settings.config.driver = Driver::Ring;
        settings.set("timeout", "1s").unwrap();
        assert_eq!((settings.config.driver, &*settings.get("driver").unwrap()), (Driver::Ring, "auto"));
        settings.config.driver = Driver::Glommio;
        assert_eq!(settings.named_driver(), Some(DriverKind::Glommio));
        settings.set("driver", "ring").unwrap();
        assert_eq!((settings.config.driver, settings.named_driver()), (Driver::Ring, Some(DriverKind::Ring)));
    }
}
