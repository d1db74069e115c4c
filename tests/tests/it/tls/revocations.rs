//! Checks that a revocation either takes effect or fails with an error that names the cause, including with CAs that
//! were created by `openssl`.

use super::commands::Shell;
use super::{Ca, connect};
use crate::fixture::{address, eventually, holds};
use floe::{Client, Tls};
use std::fs;
use std::time::Duration;

/// Creates a CA in the directory `dir`. `options` may name another CA that signs it.
fn openssl_ca(shell: &mut Shell, dir: &str, subject: &str, options: &str) {
    shell.run(&format!(
        "mkdir {dir}; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900 -subj {subject} \
         -keyout {dir}/ca.key -out {dir}/ca.crt {options}"
    ));
}

/// Returns the command line for a node that uses the files that `floe cert` creates in this directory.
fn node_command(dir: &str, address: &str) -> String {
    format!(
        "floe node --new --listen {address} --ca {dir}/ca.crt --cert {dir}/node-1.crt --key {dir}/node-1.key"
    )
}

#[test]
fn cert_show_lists_revocations_and_rejects_non_pem_data() {
    let mut shell = Shell::new();
    shell.run("floe cert ca; cp certs/ca.crt bare.crt; floe cert revoke --serial 7 --serial 8");
    let output = shell.run("floe cert show certs/ca.crt");
    assert!(
        output.contains("ca.crt: list of \"CN=Floe CA ") && output.ends_with(" with 2 revoked\n"),
        "{output}"
    );
    shell.run("openssl crl -in certs/ca.crt -outform DER >>bare.crt");
    shell.fails("floe cert show bare.crt", "has binary data such as DER");
    // The text dumps that openssl writes before a PEM section are treated as comments.
    shell.run("openssl x509 -text -in certs/ca.crt >told.crt; openssl crl -text -in certs/ca.crt >>told.crt");
    assert!(shell.run("floe cert show told.crt").ends_with(" with 2 revoked\n"));
}

#[test]
fn cert_command_refuses_to_sign_for_ca_name_it_cannot_encode() {
    let mut shell = Shell::new();
    openssl_ca(&mut shell, "certs", "/DC=com/DC=example", "");
    let before = shell.run("ls certs; cat certs/*");
    for command in ["floe cert revoke --serial 7", "floe cert node 1"] {
        shell.fails(command, "can't sign as the CA \"DC=com, DC=example\"");
    }
    assert_eq!(shell.run("ls certs; cat certs/*"), before);
    // Build the revocation list that earlier releases wrote. It is signed with the CA's key, but has only a part of the
    // CA's name.
    shell.run(
        "mkdir old; cp certs/ca.key old; openssl req -x509 -key old/ca.key -subj /DC=example -out old/ca.crt
         floe cert revoke --dir old --serial 7; openssl crl -in old/ca.crt >>certs/ca.crt",
    );
    shell.fails("floe cert show certs/ca.crt", "revokes nothing: it names its issuer \"DC=example\"");
}

#[test]
fn revocation_list_with_two_cas_of_same_name_is_rejected_with_cause() {
    let mut shell = Shell::new();
    for dir in ["old", "new"] {
        openssl_ca(&mut shell, dir, "/CN=ours", "");
    }
    shell.run("floe cert node 1 --dir new; cp new/ca.crt new.crt; cat old/ca.crt >>new/ca.crt");
    shell.run("floe cert show new/ca.crt");
    shell.fails("floe cert revoke --dir new --serial 7", "has two CAs named \"CN=ours\"");
    shell.run(
        "floe cert revoke --dir old --serial 7; openssl crl -in old/ca.crt | tee -a new.crt >>new/ca.crt",
    );
    shell.fails(&node_command("new", &address()), "has two CAs named \"CN=ours\"");
    shell.fails("floe cert show new.crt", "that its CA \"CN=ours\" hasn't signed");
}

#[test]
fn revoked_intermediate_is_distrusted_even_if_in_ca_file() {
    let mut shell = Shell::new();
    let address = address();
    openssl_ca(&mut shell, "root", "/CN=root", "");
    openssl_ca(&mut shell, "team", "/CN=team", "-CA root/ca.crt -CAkey root/ca.key -set_serial 7");
    openssl_ca(&mut shell, "desk", "/CN=desk", "-CA team/ca.crt -CAkey team/ca.key");
    shell.run("floe cert node 1 --dir root; cat team/ca.crt desk/ca.crt >>root/ca.crt");
    let mut node = shell.start(&node_command("root", &address));
    node.await_line("serves on");
    let put = |dir: &str| {
        let files = format!("--ca root/ca.crt --cert {dir}/client-app.crt --key {dir}/client-app.key");
        format!("floe put k v --timeout 60 --endpoints {address} {files}")
    };
    for dir in ["root", "team", "desk"] {
        shell.run(&format!("floe cert client app --dir {dir}; {}", put(dir)));
    }
    shell.run("floe cert revoke --dir root --serial 7");
    for dir in ["team", "desk"] {
        let is_rejected = |got: &Result<_, String>| {
            got.as_ref().is_err_and(|error| error.contains("certificate is rejected"))
        };
        drop(eventually(|| holds(shell.try_run(&put(dir)), is_rejected)));
    }
    shell.run(&put("root"));
}

#[test]
fn client_disconnects_from_node_whose_certificate_is_revoked() {
    let ca = Ca::new();
    let mut settings = ca.settings(1).remove(0);
    let app = ca.client("app", Some("write"));
    // Give the node its own copy of the CA file, because someone who has stolen a node's key would not install the new
    // revocation list.
    let files = settings.tls().unwrap();
    let own_ca = ca.dir().join("own.crt");
    fs::copy(&files.ca, &own_ca).unwrap();
    settings = settings.with_tls(Tls::new(own_ca, &files.cert, &files.key));
    let engine = floe::Engine::open_tuned(settings).unwrap();
    let client: Client = connect(&engine, &app);
    client.put_blocking("key", "value").unwrap();
    ca.revoke(&files);
    let client = client.with_timeout(Duration::from_secs(1));
    let get = || client.get_blocking("key").map_err(|error| error.to_string());
    drop(eventually(|| holds(get(), |got| got.as_ref().is_err_and(|output| output.contains("was revoked")))));
}

#[test]
fn renewal_warns_when_ca_expiry_shortens_validity() {
    let mut shell = Shell::new();
    shell.run("floe cert ca --days 2");
    assert!(!shell.run("floe cert node 1 --days 1 2>&1").contains("outlast"));
    let output = shell.run("floe cert node 1 --renew 2>&1");
    assert!(output.contains("365 days were requested, but no certificate can outlast its CA"), "{output}");
}

#[test]
fn client_certificates_get_a_role_and_node_warns_once_about_missing_one() {
    let mut shell = Shell::new();
    let _node = shell.follow_guide("");
    assert!(shell.run("floe cert show certs/client-admin.crt").contains("with role admin"));
    shell.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bare -CA certs/ca.crt \
         -CAkey certs/ca.key -addext basicConstraints=CA:FALSE -keyout certs/client-bare.key -out certs/client-bare.crt",
    );
    for _ in 0..2 {
        shell.run("floe get greeting --cert certs/client-bare.crt --key certs/client-bare.key");
    }
    let log = shell.run("grep 'has no role' log");
    assert!(log.lines().count() == 1 && log.contains("client \"bare\""), "{log}");
    let renewed = shell.run("floe cert client bare --renew 2>&1");
    assert!(renewed.contains("renewed without one") && renewed.contains("default role"), "{renewed}");
}
