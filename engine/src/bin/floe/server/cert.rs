//! `floe cert` manages a certificate authority (CA) in a directory, and issues and revokes certificates for nodes
//! and clients. The work is done by `cli/authority.rs`.

use crate::Failure;
use crate::output::print_message;
use clap::{Args, Subcommand, value_parser};
use floe::NodeId;
use floe::cli::authority::{Authority, DAY_S};
use floe::tls::{Certificate, Holder, RevocationList, date};
use std::path::{Path, PathBuf};

/// The default lifetime of a certificate, in days.
pub const DAYS: u16 = 365;
pub const CA_DAYS: u16 = 3650;
/// The host names in a node's certificate, for HTTPS, unless `--host` overrides them.
pub const HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// Creates a CA, and certificates for nodes and clients.
///
/// Each node and client needs ca.crt and its own certificate and key. Anyone who has ca.key can issue any certificate,
/// so keep it off the machines of nodes and clients.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe cert ca\n  floe cert node 1 2 3\n  floe cert client app --role write:orders/,read:prices/\n  floe cert node 1 --renew\n  floe cert revoke certs/client-app.crt"
)]
pub struct CertArgs {
    /// The directory with the CA and its certificates.
    #[arg(long, global = true, default_value = "certs")]
    dir: PathBuf,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Subcommand)]
enum CertCommand {
    /// Creates a CA: DIR/ca.crt and DIR/ca.key. Use a separate CA for each cluster.
    Ca {
        /// How many days the CA is valid.
        #[arg(long, default_value_t = CA_DAYS, value_parser = value_parser!(u16).range(1..))]
        days: u16,
    },
    /// Creates node certificates: DIR/node-N.crt and DIR/node-N.key.
    Node {
        /// The node ids. A joining node gets the id after the highest one that the cluster has ever used.
        #[arg(required = true, value_parser = value_parser!(u64).range(1..), value_name = "NODE")]
        nodes: Vec<u64>,
        /// Host names and IP addresses at which /metrics is scraped over TLS. Peers and clients do not need these.
        #[arg(long, value_delimiter = ',', default_values = HOSTS, value_name = "HOST,...")]
        host: Vec<String>,
        #[command(flatten)]
        options: IssueOptions,
    },
    /// Creates a client certificate: DIR/client-NAME.crt and DIR/client-NAME.key.
    Client {
        /// The client's name, as it appears in errors and logs.
        name: String,
        /// The client's role: read, write or admin, optionally limited to a prefix, as in read:PREFIX. Escape a comma
        /// or any other byte of a prefix as \xNN [default: admin; with --renew, the client's current role]
        #[arg(long, value_name = "ROLE,...")]
        role: Vec<String>,
        #[command(flatten)]
        options: IssueOptions,
    },
    /// Marks certificates as revoked in DIR/ca.crt. This takes effect wherever the new ca.crt replaces the old one.
    Revoke {
        /// The certificate files.
        #[arg(required_unless_present = "serial")]
        files: Vec<PathBuf>,
        /// The hexadecimal serial number of a certificate whose file is lost. May be repeated.
        #[arg(long, value_parser = parse_serial)]
        serial: Vec<Serial>,
    },
    /// Shows the holder and expiry of each certificate, and the revocation lists in each file.
    Show {
        /// The certificate files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
}

#[derive(Args)]
struct IssueOptions {
    /// How many days the certificate is valid. It cannot outlast the CA.
    #[arg(long, default_value_t = DAYS, value_parser = value_parser!(u16).range(1..))]
    days: u16,
    /// Replace existing files. The old certificate stays valid, and is kept in DIR/replaced.
    #[arg(long)]
    renew: bool,
}

#[derive(Clone)]
struct Serial(Vec<u8>);

fn parse_serial(text: &str) -> Result<Serial, String> {
    let digits: Option<Vec<_>> = text.chars().filter(|&c| c != ':').map(|c| c.to_digit(16)).collect();
    let digits = digits.filter(|digits| (1..=40).contains(&digits.len()));
    let digits =
        digits.ok_or("a serial number has 1 to 40 hexadecimal digits, as `floe cert show` prints it")?;
    let bytes =
        digits.rchunks(2).rev().map(|pair| pair.iter().fold(0, |byte, &digit| byte << 4 | digit as u8));
    Ok(Serial(bytes.skip_while(|&byte| byte == 0).collect()))
}

pub fn run(CertArgs { dir, command }: CertArgs) -> Result<(), Failure> {
    match command {
        CertCommand::Ca { days } => {
            Authority::create(&dir, i64::from(days) * DAY_S)?;
            print_message(&describe(&dir.join("ca.crt"))?);
            Ok(())
        }
        CertCommand::Node { nodes, host, options } => {
            issue(&dir, &Vec::from_iter(nodes.into_iter().map(NodeId).map(Holder::Node)), &host, &options)
        }
        CertCommand::Client { name, role, options } => {
            let role =
                if role.is_empty() { default_role(&dir, &name, &options)? } else { Some(role.join(",")) };
            issue(&dir, &[Holder::Client { name, role }], &[], &options)
        }
        CertCommand::Revoke { files, serial } => {
            let authority = Authority::open(&dir)?;
            let serials = files.iter().map(|file| authority.serial_of(file));
            let serials: Result<Vec<_>, _> =
                serials.chain(serial.into_iter().map(|serial| Ok(serial.0))).collect();
            let count = authority.revoke(&serials?)?;
            let file = dir.join("ca.crt");
            print_message(&format!(
                "{}: {count} revoked in total; copy the file to every node and client\n",
                file.display()
            ));
            Ok(())
        }
        CertCommand::Show { files } => {
            files.iter().try_for_each(|file| crate::show(describe(file)?.as_bytes()))
        }
    }
}

/// The role for a client when `--role` is not given: its current role on renewal, or admin for a new client.
fn default_role(dir: &Path, name: &str, options: &IssueOptions) -> Result<Option<String>, String> {
    let file = Authority::files_in(dir, &Holder::Client { name: name.into(), role: None }).cert;
    if !options.renew || !file.exists() {
        return Ok(Some("admin".into()));
    }
    match Certificate::read(&file)?.swap_remove(0).holder {
        Holder::Client { role: Some(role), .. } => Ok(Some(role)),
        // The old certificate relied on `tls.default_role`, which may be less than admin, so do not escalate it.
        _ => {
            eprintln!(
                "floe: {} has no role, and is renewed without one; --role gives it one",
                file.display()
            );
            Ok(None)
        }
    }
}

fn issue(dir: &Path, holders: &[Holder], hosts: &[String], options: &IssueOptions) -> Result<(), Failure> {
    let authority = Authority::open(dir)?;
    let mut files = holders.iter().map(|holder| Authority::files_in(dir, holder).cert);
    if let Some(file) = files.find(|file| !options.renew && file.exists()) {
        return Err(format!("{} already exists; use --renew to replace it", file.display()).into());
    }

    let lifetime_s = i64::from(options.days) * DAY_S;
    let mut is_capped = false;
    for holder in holders {
        let file = authority.issue(holder, hosts, lifetime_s)?.cert;
        is_capped |= Certificate::read(&file).map_err(String::from)?[0].expires_at == authority.expires_at();
        print_message(&describe(&file)?);
    }
    if is_capped {
        eprintln!(
            "floe: {} days were requested, but no certificate can outlast its CA, which is valid until {}. For a \
             longer validity, replace the CA: `floe cert ca --dir NEW`",
            options.days,
            date(authority.expires_at())
        );
    }
    Ok(())
}

fn describe(file: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    let name = file.display();
    for Certificate { holder, serial, expires_at } in Certificate::read(file).map_err(String::from)? {
        let role = match &holder {
            Holder::Client { role: Some(role), .. } => format!(" with role {role}"),
            Holder::Client { role: None, .. } => " with the nodes' default role".into(),
            _ => String::new(),
        };
        text += &format!("{name}: {holder}{role}, valid until {}, serial {serial}\n", date(expires_at));
    }
    let lists = RevocationList::read(file).map_err(String::from)?;
    text.extend(lists.iter().map(|list| format!("{name}: {list}\n")));
    Ok(text)
}
