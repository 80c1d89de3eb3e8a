//! Leases and files of the real daemons, read and written again.

use crate::wire::{Attributes, Dialect, SubnetEnv};

const RECORDINGS: [(Dialect, &str); 2] = [
    (Dialect::V2, include_str!("../../../testbed/golden/flannel.txt")),
    (Dialect::V3, include_str!("../../../testbed/golden/flannel-0.20.txt")),
];

/// Replaces the placeholders of values that were there by chance.
fn with_values(text: &str) -> String {
    let mac = "7a:11:22:33:44:55";
    text.replace("MAC1", mac)
        .replace("MAC2", mac)
        .replace("N2b", "9")
        .replace("N1", "7")
        .replace("N2", "8")
}

#[test]
fn recorded_leases_are_written_alike() {
    for (dialect, recording) in RECORDINGS {
        let recording = with_values(recording);
        let leases = recording.lines().filter_map(|line| {
            let (key, value) = line.strip_prefix("store: ")?.split_once(" = ")?;
            let value = value.split("   (").next().filter(|value| value.contains("PublicIP"))?;
            Some((key.rsplit('/').next()?, value))
        });
        let mut count = 0;
        for (key, value) in leases {
            let attributes = Attributes::parse(value).unwrap();
            // The administrator writes a reservation by hand.
            if value != r#"{"PublicIP":"192.0.2.11"}"# {
                assert_eq!(attributes.to_json(dialect), value);
            }
            if let Ok(subnets) = key.parse::<crate::wire::Subnets>() {
                assert_eq!(subnets.to_string(), key);
                count += 1;
            }
        }
        assert!(count > 10, "{count} leases");
    }
}

#[test]
fn recorded_files_are_written_alike() {
    for (_, recording) in RECORDINGS {
        let recording = with_values(recording);
        let lines: Vec<_> = recording.lines().collect();
        let files = lines.split(|line| !line.starts_with("FLANNEL_"));
        let mut count = 0;
        for file in files.filter(|file| file.last().is_some_and(|line| line.contains("IPMASQ"))) {
            let text = format!("{}\n", file.join("\n"));
            // flannel 0.7 accepts networks that have no room for a subnet.
            if let Ok(env) = SubnetEnv::parse(text.as_bytes()) {
                assert_eq!(env.to_string(), text);
                count += 1;
            }
        }
        assert!(count >= 5, "{count} files");
    }
}
