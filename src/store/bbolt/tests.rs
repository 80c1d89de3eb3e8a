//! Tests of database files: random content, damage, and a snapshot of stock etcd.

use std::collections::BTreeMap;
use std::io::Read as _;

use proptest::prelude::*;

use super::*;

/// Snapshot of etcd 3.5.1 with puts, deletes, a compaction, a lease, a user and a role.
const STOCK: &[u8] = include_bytes!("../../../testbed/golden/etcd-3.5.1-snapshot.db.gz");

/// Content of a bucket, for comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Plain {
    Bytes(Vec<u8>),
    Bucket(BTreeMap<Vec<u8>, Self>),
}

type Content = BTreeMap<Vec<u8>, Plain>;

fn write_plain(content: &Content, bucket: &mut BucketWriter<'_, '_>) -> std::io::Result<()> {
    content.iter().try_for_each(|(key, value)| match value {
        Plain::Bytes(bytes) => bucket.put(key, bytes),
        Plain::Bucket(inner) => bucket.bucket(key, |bucket| write_plain(inner, bucket)),
    })
}

fn read_plain(bucket: &Bucket<'_>) -> Result<Content, ReadError> {
    let mut content = Content::new();
    for entry in bucket.entries() {
        let (key, value) = entry?;
        let plain = match value {
            Value::Bytes(bytes) => Plain::Bytes(bytes.to_vec()),
            Value::Bucket(bucket) => Plain::Bucket(read_plain(&bucket)?),
        };
        content.insert(key.to_vec(), plain);
    }
    Ok(content)
}

fn written(content: &Content) -> Vec<u8> {
    let database = DatabaseWriter::new(|root| write_plain(content, root)).unwrap();
    let mut file = Vec::new();
    database.write(&mut file).unwrap();
    assert_eq!(file.len() as u64, database.bytes());
    file
}

/// Returns the numbers of children of all branches.
fn branches(file: &[u8]) -> Vec<u16> {
    let kind = |page: &[u8]| u16::from_le_bytes([page[8], page[9]]);
    let (mut at, mut found) = (0, Vec::new());
    while at < file.len() {
        let page = &file[at..];
        if kind(page) == BRANCH {
            found.push(u16::from_le_bytes([page[10], page[11]]));
        }
        let overflow = u32::from_le_bytes(*page[12..].first_chunk().unwrap());
        at += (overflow as usize + 1) * PAGE_BYTES;
    }
    found
}

fn bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    // Long values in few bytes of entropy, so that a case is quick.
    (length, any::<u8>(), any::<u8>()).prop_map(|(length, first, rest)| {
        let mut bytes = vec![rest; length];
        if let Some(byte) = bytes.first_mut() {
            *byte = first;
        }
        bytes
    })
}

fn content() -> impl Strategy<Value = Content> {
    let value = || prop_oneof![6 => bytes(0..40), 2 => bytes(900..5000), 1 => bytes(9000..20_000)];
    let leaf = value().prop_map(Plain::Bytes).boxed();
    let key = || prop_oneof![20 => bytes(1..30), 1 => bytes(1000..5000)];
    let plain = leaf.prop_recursive(2, 60, 20, move |inner| {
        proptest::collection::btree_map(key(), inner, 0..20).prop_map(Plain::Bucket)
    });
    let key = prop_oneof![20 => bytes(1..30), 1 => bytes(1000..5000)];
    proptest::collection::btree_map(key, plain, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn written_database_is_read_back(content in content()) {
        let file = written(&content);
        let database = Database::open(&file).unwrap();
        prop_assert_eq!(read_plain(&database.root()), Ok(content));
        prop_assert_eq!(database.bytes(), file.len() as u64);
        prop_assert!(branches(&file).iter().all(|children| *children >= 2));
    }

    #[test]
    fn damaged_database_is_an_error_or_other_data(
        content in content(),
        damage in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..20),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut file = written(&content);
        for (at, byte) in damage {
            let at = at.index(file.len());
            file[at] = byte;
        }
        let cut = cut.index(file.len());
        for file in [&file[..], &file[..cut]] {
            if let Ok(database) = Database::open(file) {
                // Only the end of the walk is of interest.
                drop(read_plain(&database.root()));
            }
        }
    }
}

#[test]
fn many_entries_make_several_levels() {
    let entry = |number: u32| (number.to_be_bytes().to_vec(), Plain::Bytes(vec![7; 700]));
    for count in [0, 1, 5, 6, 1000, 1020, 1021, 1025, 60_000] {
        let entries: Content = (0..count).map(entry).collect();
        let content = Content::from([(b"keys".to_vec(), Plain::Bucket(entries))]);
        let file = written(&content);
        let database = Database::open(&file).unwrap();
        assert!(read_plain(&database.root()).unwrap() == content, "{count} entries");
        let branches = branches(&file);
        assert!(branches.iter().all(|children| *children >= 2), "{count} entries: {branches:?}");
    }
}

#[test]
fn unsorted_entries_are_refused() {
    let refused = |keys: [&'static [u8]; 2]| {
        let content = move |root: &mut BucketWriter<'_, '_>| {
            keys.iter().try_for_each(|key| root.put(key, b""))
        };
        DatabaseWriter::new(content).map(|_| ()).unwrap_err().kind()
    };
    assert_eq!(refused([b"b", b"a"]), std::io::ErrorKind::InvalidInput);
    assert_eq!(refused([b"a", b"a"]), std::io::ErrorKind::InvalidInput);
    assert_eq!(refused([b"", b"a"]), std::io::ErrorKind::InvalidInput);
}

#[test]
fn cut_off_file_names_its_length() {
    let file = written(&Content::from([(b"a".to_vec(), Plain::Bytes(vec![1; 9000]))]));
    let found = (file.len() - 1) as u64;
    let expected = file.len() as u64;
    let refused = Database::open(&file[..file.len() - 1]).unwrap_err();
    assert_eq!(refused, ReadError::CutOff { found, expected });
    assert_eq!(Database::open(b"text").unwrap_err(), ReadError::NoDatabase);
}

#[test]
fn snapshot_of_stock_etcd_is_read() {
    let mut file = Vec::new();
    flate2::read::GzDecoder::new(STOCK).read_to_end(&mut file).unwrap();
    let database = Database::open(&file).unwrap();
    assert_eq!(database.bytes(), 20_480);
    let buckets: Vec<_> = database.root().entries().map(|entry| entry.unwrap().0).collect();
    let names = [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "key",
        "lease",
        "members",
        "members_removed",
        "meta",
    ];
    assert_eq!(buckets, names.map(str::as_bytes));
    let keys = database.root().bucket(b"key").unwrap().unwrap();
    assert_eq!(keys.entries().count(), 12);
    let members = database.root().bucket(b"members").unwrap().unwrap();
    let (_, Value::Bytes(member)) = members.entries().next().unwrap().unwrap() else { panic!() };
    assert!(member.starts_with(b"{\"id\":"), "{}", String::from_utf8_lossy(member));
}
