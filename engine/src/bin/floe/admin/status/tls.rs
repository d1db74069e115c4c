//! The section of `floe status` about a node's TLS.

use crate::output::counted;
use floe::TlsStatus;
use floe::tls::date;
use serde_json::{Value, json};

pub fn text(node: u64, tls: Option<&TlsStatus>) -> String {
    let Some(tls) = tls else { return format!("node {node}: no TLS\n") };
    let mode = if tls.is_required {
        "TLS only".into()
    } else {
        format!("TLS or plain text, {} in plain text", counted(tls.plain_clients, "client"))
    };
    let mut line = format!("node {node}: {mode}; certificate valid until {}", date(tls.expires_at));
    let trust = &tls.trust;
    line.extend(trust.lists.iter().map(|list| format!("; {list}")));
    // Renewing does not help if the certificate expires together with its CA.
    let needs_new_ca = tls.expires_soon() && trust.ca_expires_at().is_some_and(|end| end <= tls.expires_at);
    if tls.expires_soon() && !needs_new_ca {
        line += &format!(". RENEW IT: `floe cert node {node} --renew`");
    }
    if let Some(end) = trust.ca_expires_at()
        && (needs_new_ca || trust.ca_expires_soon())
    {
        line += &format!(". REPLACE THE CA: \"{}\" is valid until {}", trust.ca_name, date(end));
    }
    if let Some(why) = &tls.unusable {
        line += &format!(". NEW FILES AREN'T IN USE: {why}");
    }
    line + "\n"
}

pub fn json(tls: &TlsStatus) -> Value {
    let lists = tls.trust.lists.iter().map(|list| json!({ "issuer": list.issuer, "count": list.count }));
    json!({
        "revocation_lists": Vec::from_iter(lists), "ca_expires_at": tls.trust.ca_expires_at(),
        "required": tls.is_required, "serial": tls.serial, "expires_at": tls.expires_at,
        "plain_clients": tls.plain_clients, "refused": tls.refused, "unusable": tls.unusable,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe::cli::authority::{Authority, DAY_S};
    use floe::tls::Holder;
    use floe::{Config, Engine, NodeId};

    #[test]
    fn status_shows_revocation_lists_and_advises_a_new_ca_if_renewal_cannot_help() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), 2 * DAY_S).unwrap();
        let files = authority.issue(&Holder::Node(NodeId(1)), &[], 365 * DAY_S).unwrap();
        authority.revoke(&[vec![7], vec![8]]).unwrap();
        let config =
            Config { listen: Some("127.0.0.1:0".into()), ..Config::embedded(dir.path().join("data")) };
        let mut status = Engine::open_tuned(config.tls(files)).unwrap().tls_status().unwrap();
        let line = text(1, Some(&status));
        assert!(line.contains("; list of \"CN=Floe CA ") && line.contains("\" with 2 revoked"), "{line}");
        assert!(line.contains("REPLACE THE CA: \"CN=Floe CA ") && !line.contains("RENEW"), "{line}");
        assert_eq!(json(&status)["revocation_lists"][0]["count"], 2);
        status.expires_at -= DAY_S;
        let line = text(1, Some(&status));
        assert!(line.contains("RENEW IT") && !line.contains("REPLACE"), "{line}");
    }
}
