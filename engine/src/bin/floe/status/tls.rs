//! What `floe status` says of a node's TLS.

use floe::TlsStatus;
use floe::tls::date;
use serde_json::{Value, json};

pub fn text(node: u64, tls: Option<&TlsStatus>) -> String {
    let Some(tls) = tls else { return format!("node {node}: no TLS\n") };
    let mode = match tls.is_required {
        true => "TLS only".into(),
        false => format!("TLS or plain text, {} clients in plain text", tls.plain_clients),
    };
    let mut line = format!("node {node}: {mode}; certificate valid until {}", date(tls.expires_at));
    if tls.expires_soon() {
        line += &format!(". RENEW IT: `floe cert node {node} --renew`");
    }
    if let Some(why) = &tls.unusable {
        line += &format!(". NEW FILES AREN'T IN USE: {why}");
    }
    line + "\n"
}

pub fn json(tls: &TlsStatus) -> Value {
    json!({
        "required": tls.is_required, "serial": tls.serial, "expires_at": tls.expires_at,
        "plain_clients": tls.plain_clients, "refused": tls.refused, "unusable": tls.unusable,
    })
}
