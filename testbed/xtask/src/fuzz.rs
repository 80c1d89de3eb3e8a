//! Runs the parsers of `testbed/fuzz` with arbitrary input.

use std::fs;
use std::num::NonZeroU16;

use crate::board::Board;
use crate::run::{Failure, Invocation, root, say};

/// Coverage for libFuzzer, as `cargo fuzz` requests it, but with a stable compiler. These flags replace those
/// of `.cargo/config.toml`.
const FLAGS: &str = "--cfg tokio_unstable --cfg fuzzing -C passes=sancov-module \
     -C llvm-args=-sanitizer-coverage-level=4 \
     -C llvm-args=-sanitizer-coverage-inline-8bit-counters \
     -C llvm-args=-sanitizer-coverage-pc-table -C llvm-args=-sanitizer-coverage-trace-compares \
     -C codegen-units=1";

/// Inputs that take longer are failures, in seconds.
const TIME_LIMIT: u32 = 10;

/// Runs one parser for a number of minutes. Inputs that it should keep are in `target/fuzz/PARSER`.
pub(crate) fn run(rest: &[&str]) -> Result<(), Failure> {
    let (parser, minutes) = match rest {
        [parser] => (*parser, NonZeroU16::MIN),
        [parser, "--minutes", minutes] => (*parser, number(minutes)?),
        _ => return Err(Failure::Usage("name a parser".to_owned())),
    };
    if ![
        "payload",
        "omaha",
        "verity",
        "route",
        "proxy",
        "template",
        "variables",
        "schedule",
        "names",
    ]
    .contains(&parser)
    {
        return Err(Failure::Usage(format!("no parser `{parser}`")));
    }
    let inputs = root().join("target/fuzz").join(parser);
    fs::create_dir_all(&inputs)
        .map_err(|error| Failure::First(format!("cannot make {}: {error}", inputs.display())))?;
    Invocation::cargo("build --manifest-path testbed/fuzz/Cargo.toml --target-dir target/fuzz")
        .env("RUSTFLAGS", FLAGS)
        .run()?;
    Invocation::program(root().join(format!("target/fuzz/{}/debug/fuzz", Board::OWN.target())))
        .args([&inputs])
        .args([
            format!("-max_total_time={}", u32::from(minutes.get()) * 60),
            format!("-timeout={TIME_LIMIT}"),
            format!("-artifact_prefix={}-", inputs.display()),
            "-print_final_stats=1".to_owned(),
        ])
        .run()?;
    say(&format!("{parser}: no input failed in {minutes} min"));
    Ok(())
}

/// Parses the duration. To libFuzzer, zero means no end.
fn number(text: &str) -> Result<NonZeroU16, Failure> {
    text.parse().map_err(|_| Failure::Usage(format!("`{text}` is not a number of minutes")))
}
