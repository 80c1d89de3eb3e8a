//! Errors that stop a member: the message names the cause and the remedy, and the exit code is 1.

use std::fs;
use std::path::PathBuf;

use testbed::etcd::{Member, START};

/// Checks that a member exits with 1, one line of error and one line of hint, which contain all of
/// `parts`.
fn refuses(member: &Member, parts: &[&str]) {
    let (code, output) = member.refused().unwrap();
    assert_eq!(code, Some(1), "{output}");
    check_message(&output, parts);
}

fn check_message(output: &str, parts: &[&str]) {
    let lines: Vec<_> = output.lines().collect();
    assert!(lines.len() == 2 && lines[1].starts_with("hint: "), "{output}");
    for part in parts {
        assert!(output.contains(part), "`{part}` is missing: {output}");
    }
}

/// Returns a stopped member that has written a few keys.
fn stopped_member(case: &str) -> Member {
    let mut member = super::one_member(case);
    for number in 0..5 {
        member.set("/n", &number.to_string()).unwrap();
    }
    member.kill();
    member
}

fn log(member: &Member) -> PathBuf {
    member.data.join("member/wal/0000000000000001.wal")
}

#[test]
fn second_process_on_a_data_directory_is_refused() {
    let test_env = super::test_env("two");
    let member = super::alone(&test_env);
    let mut second = Member::new(&test_env, "second").unwrap();
    second.data.clone_from(&member.data);
    refuses(&second, &["another process uses", &member.data.to_string_lossy(), "--data-dir"]);
    member.set("/still", "here").unwrap();
}

#[test]
fn address_in_use_is_named() {
    let test_env = super::test_env("in-use");
    let member = super::alone(&test_env);
    let mut second = super::unstarted(&test_env, "second");
    second.client = member.client;
    let address = member.client.to_string();
    refuses(&second, &["cannot listen on", &address, "choose another port"]);
}

#[test]
fn member_with_another_token_names_the_refusing_member() {
    let test_env = super::test_env("stranger");
    let mut members = test_env.cluster(&["a", "b", "c"]).unwrap();
    let stranger = members.pop().unwrap().flag("initial-cluster-token", "other");
    super::start_all(&mut members);
    let (code, output) = stranger.refused().unwrap();
    assert_eq!(code, Some(1), "{output}");
    let urls = members.iter().map(|member| format!("http://{}", member.peer));
    assert!(urls.into_iter().any(|url| output.contains(&url)), "{output}");
    let hint = output.lines().nth(1).unwrap();
    assert!(hint.starts_with("hint: ") && hint.contains("--initial-cluster-token"), "{output}");
    members[0].set("/still", "here").unwrap();
}

#[test]
fn identity_of_a_later_version_is_refused() {
    let member = stopped_member("identity");
    let path = member.data.join("member/identity");
    let text = fs::read_to_string(&path).unwrap();
    let later = text.replace("\"format\": 1", "\"format\": 99");
    assert_ne!(later, text);
    fs::write(&path, later).unwrap();
    refuses(&member, &[&path.to_string_lossy(), "format version 99", "start the version"]);
}

#[test]
fn log_of_a_later_version_is_refused() {
    let member = stopped_member("log-version");
    let path = log(&member);
    let mut bytes = fs::read(&path).unwrap();
    // The header: 8 bytes of magic, the format, a checksum over format and number, the number.
    let format = 2_u32.to_le_bytes();
    let checksum = crc32c::crc32c(&[&format[..], &bytes[16..24]].concat());
    bytes[8..12].copy_from_slice(&format);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, &bytes).unwrap();
    refuses(&member, &[&path.to_string_lossy(), "format version 2", "start the version"]);
    assert_eq!(fs::read(&path).unwrap(), bytes, "it is left as it is");
}

#[test]
fn log_with_a_damaged_synced_record_is_refused() {
    let member = stopped_member("damaged");
    let path = log(&member);
    let mut bytes = fs::read(&path).unwrap();
    // The body of the first record: the file's header has 24 bytes, the record's 16.
    bytes[40] ^= 1;
    fs::write(&path, &bytes).unwrap();
    refuses(&member, &[&path.to_string_lossy(), "is damaged at byte 24", "restore a copy"]);
    assert_eq!(fs::read(&path).unwrap(), bytes, "it is left as it is");
}

/// Returns the checkpoint files of a member.
fn checkpoints(member: &Member) -> Vec<PathBuf> {
    let Ok(files) = fs::read_dir(member.data.join("member/checkpoint")) else { return Vec::new() };
    let paths = files.map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|ending| ending == "ckpt")).collect()
}

#[test]
fn checkpoint_is_reused_and_a_damaged_one_is_refused() {
    let mut member = super::one_member("checkpoint");
    // An idle log gets a checkpoint from 2 MiB on, so there is exactly one, after the third value.
    let padding = "x".repeat(1_000_000);
    let value = |number: usize| format!("{number}{padding}");
    for number in 0..3 {
        member.set(&format!("/w/{}", number % 2), &value(number)).unwrap();
    }
    let made = testbed::wait::until("a checkpoint", START, || {
        checkpoints(&member).pop().ok_or("there is none")
    });
    member.kill();
    member.start_healthy().unwrap();
    for number in 1..3 {
        let key = format!("/w/{}", number % 2);
        assert!(member.value(&key).unwrap() == value(number), "{key} is not what was written");
    }
    member.kill();
    let path = checkpoints(&member).pop().unwrap();
    assert_eq!(made.unwrap(), path, "the checkpoint was reused");
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, &bytes).unwrap();
    refuses(&member, &[&path.to_string_lossy(), "is damaged", "restore a copy"]);
}
