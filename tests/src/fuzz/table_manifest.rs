//! Fuzzes the manifest in which a leader lists the SSTables of a snapshot for a follower.

use floe_store::manifest::{Content, Manifest, TableFile, TreeVersion};

/// Checks that an accepted manifest lists no empty file, has a total size that doesn't overflow, and round-trips.
pub fn run(bytes: &[u8]) {
    let Some(manifest) = Manifest::decode(bytes) else { return };
    assert!(manifest.files().all(|file| file.len > 0), "a file is empty: {manifest:?}");
    let total = manifest.files().try_fold(0, |sum, file| file.len.checked_add(sum));
    assert!(total.is_some(), "the total size overflows: {manifest:?}");
    let again = manifest.encode();
    assert!(again.len() <= 2 * bytes.len(), "it takes more memory than its bytes account for");
    assert_eq!(Manifest::decode(&again), Some(manifest), "a manifest does not round-trip");
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    let content = Content { len: 4096, checksum: u128::MAX / 3 };
    let of = |count| {
        let tables = (0..count).map(|number| TableFile { number, content }).collect();
        Manifest { tree: TreeVersion { list: (7, b"a list".into()), tables }, unflushed: content }.encode()
    };
    vec![of(0), of(3)]
}
