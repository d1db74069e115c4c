//! Tests that ordinary shell scripts neither lose rows nor get wrong results without a failure.

use crate::fixture::{await_that, floe, start_cluster, temp_dir};
use floe::testing::Cluster;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// A node, and a directory in which scripts run.
struct Shell {
    cluster: Cluster,
    dir: TempDir,
}

impl Shell {
    fn new() -> Self {
        Self { cluster: start_cluster(1, |node| node), dir: temp_dir() }
    }

    /// Runs a script, and returns its exit status and everything that it has printed.
    fn run(&self, script: &str) -> (i32, String) {
        let floe = floe();
        let folder = Path::new(floe.get_program()).parent().unwrap().display();
        let output = Command::new("sh")
            .args(["-ec", &format!("exec 2>&1; PATH='{folder}':$PATH; {script}")])
            .env("FLOE_ENDPOINTS", self.cluster.address(1))
            .current_dir(self.dir.path())
            .output()
            .unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    }

    #[track_caller]
    fn expect(&self, script: &str, status: i32, part: &str) {
        let (found, output) = self.run(script);
        assert!(found == status && output.contains(part), "{script}: status {found}, {output}");
    }
}

#[test]
fn pipes_get_every_row_and_byte() {
    let shell = Shell::new();
    shell.expect("seq -f 'users/%03g,x' 250 | floe import --header=false --key 1 --value 2 -", 0, "250 rows");
    assert_eq!(shell.run("floe scan --prefix users/ | wc -l"), (0, "250\n".into()));
    let copy = "floe put --hex 61 00ff10; floe get --hex 61 | floe put --hex 62 -; floe get --hex 62";
    assert_eq!(shell.run(copy), (0, "00ff10\n".into()));
}

#[test]
fn export_writes_what_its_name_promises_and_destroys_nothing() {
    let shell = Shell::new();
    shell.expect("floe put today 1; echo yesterday >history", 0, "");
    shell.expect("floe export --format tsv --output /dev/stdout >>history", 0, "");
    shell.expect("floe export --format tsv --output /dev/fd/3 3>>history", 0, "");
    assert_eq!(shell.run("cat history").1, "yesterday\ntoday\t1\ntoday\t1\n");

    shell.expect("floe export --output rows.csv.xz", 2, "use .gz or .zst");
    shell.expect("floe export --output rows.parquet", 2, "--format");
    shell.expect("floe export --output rows.csv --format tsv", 2, "contradicts");
    shell.expect("floe export --output rows-2027.01; cat rows-2027.01", 0, "{\"key\"");
    assert_eq!(shell.run("ls").1, "history\nrows-2027.01\n");
}

#[test]
fn export_and_scan_show_a_state_that_the_cluster_had() {
    let shell = Shell::new();
    shell.expect("floe split m", 0, "");
    for row in 0..4 {
        shell.cluster.client(1).put_blocking(format!("filler/{row}"), vec![b'x'; 1 << 20]).unwrap();
    }
    for command in ["export --format tsv", "scan"] {
        let slow_reader = "{ read -r first; echo $first; floe put a new; floe put z new; grep ^z; }";
        let script = format!("floe put a old; floe put z old; floe {command} | {slow_reader} | xargs");
        shell.expect(&script, 0, "a old z old");
    }
}

#[test]
fn no_directory_is_named_after_an_unexpanded_tilde() {
    let shell = Shell::new();
    for command in ["node --new --dir '~/floe'", "backup '~/monday'", "local --dir '~/floe'"] {
        shell.expect(&format!("timeout 60 floe {command}"), 2, "only a shell expands");
    }
    assert_eq!(shell.run("ls").1, "");
}

#[test]
fn ttl_needs_an_option_for_a_range_without_an_end() {
    let shell = Shell::new();
    shell.expect("floe ttl logs/ --end '' 1h", 2, "--to-end");
    shell.expect("floe ttl", 0, "no rows expire");
    shell.expect("floe ttl logs/ --to-end 1h --json", 0, r#""end":"""#);
    shell.expect("floe ttl logs/ --to-end --remove", 0, "no rows expire");
}

#[test]
fn import_fails_if_rows_replace_each_other() {
    let shell = Shell::new();
    shell.expect(r"printf 'id,n\na,1\na,2\n' >rows.csv; floe import --key id rows.csv", 1, "--last-wins");
    shell.expect("floe import --key id --last-wins rows.csv; floe get a", 0, "a,2\n");
}

#[test]
fn corrupt_compressed_input_writes_no_row() {
    let shell = Shell::new();
    shell.expect(
        "seq -f 'users/%06g,x' 100000 | gzip >whole.csv.gz; head -c -1 whole.csv.gz >cut.csv.gz",
        0,
        "",
    );
    let import = "floe import --header=false --key 1 --value 2";
    shell.expect(&format!("{import} cut.csv.gz"), 2, "corrupt or truncated");
    shell.expect(&format!("cat cut.csv.gz | {import} -"), 2, "corrupt or truncated");
    assert_eq!(shell.run("floe scan").1, "");
    shell.expect(&format!("cat whole.csv.gz | {import} -"), 0, "100000 rows");
}

#[test]
fn restore_replaces_only_rows_that_the_backup_can_bring_back() {
    let shell = Shell::new();
    shell.expect("floe put users/ann 1; floe put orders/1 old; floe backup --prefix orders/ monday", 0, "");
    shell.expect(
        "floe put orders/1 new; floe put orders/2 new; floe restore --verify monday",
        0,
        "covers \"orders/\"",
    );
    for prefix in ["users/", "order"] {
        shell.expect(&format!("floe restore --verify --prefix {prefix} monday"), 1, "check the prefix");
        shell.expect(&format!("floe restore --replace --prefix {prefix} monday"), 1, "check the prefix");
    }
    shell.expect("floe restore --replace --prefix orders/2 monday", 1, "has no row");
    shell.expect("floe restore --replace --prefix '' monday", 2, "unset");
    assert_eq!(shell.run("floe scan").1, "orders/1\tnew\norders/2\tnew\nusers/ann\t1\n");

    shell.expect("floe restore --replace monday", 0, "1 row is restored");
    assert_eq!(shell.run("floe scan").1, "orders/1\told\nusers/ann\t1\n");
}

#[test]
fn versions_keep_rising_through_a_chain_of_restores() {
    let backups = temp_dir();
    let mut version = 0;
    for (restored, taken) in
        [(None, "first"), (Some("first"), "second"), (Some("second"), "third"), (Some("first"), "last")]
    {
        let shell = Shell::new();
        if let Some(name) = restored {
            shell.expect(&format!("floe restore {}", backups.path().join(name).display()), 0, "");
        }
        let next = shell.cluster.client(1).put_blocking("lock", "").unwrap();
        assert!(std::mem::replace(&mut version, next) < next, "after restoring {restored:?}");
        shell.expect(&format!("floe backup {}", backups.path().join(taken).display()), 0, "");
    }
}

#[test]
fn cluster_from_a_list_of_members_replaces_a_dead_node() {
    let mut cluster = start_cluster(4, |node| node.set("shards", "8"));
    crate::fixture::stdout_of(cluster.address(1), &["balance", "--dead-after", "1"]);
    cluster.stop(4);
    let shell = Shell { cluster, dir: temp_dir() };
    await_that("node 4 is replaced", || {
        let (_, status) = shell.run("floe status");
        status.contains("nodes dead: 4") && !status.contains("under-replicated")
    });
}
