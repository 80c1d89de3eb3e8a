//! `cargo xtask try`: checks this computer, builds what the cluster needs, and starts it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::num::NonZeroU16;

use crate::build::{self, Build};
use crate::packages::{self, Need};
use crate::run::{Failure, say, split_flags};
use crate::{labs, peers, probes, sudo};

#[derive(Debug, Default, PartialEq, Eq)]
struct Options {
    vms: bool,
    port: Option<NonZeroU16>,
    /// URL or absolute path, since the lab runs in another directory.
    release: Option<String>,
    key: Option<String>,
}

/// Starts the cluster, or a local one where that is impossible.
pub(crate) fn start(words: &[&str]) -> Result<(), Failure> {
    let options = Options::parse(words)?;
    let _only_build = refuse_second()?;
    options.port.map_or(Ok(()), check_port)?;
    if let Err(why) = prepare_computer(&options) {
        if options.release.is_some() {
            return Err(Failure::First(format!("a release cannot run on this computer: {why}")));
        }
        return fall_back(&why, words);
    }

    std::thread::scope(|scope| {
        let downloads = scope.spawn(|| peers::registry().and_then(|()| peers::postgres()));
        let built = match options.release {
            Some(_) => build::programs(&["testbed"]),
            None => build::programs(&["corebox", "corebox-init", "os-image", "testbed"])
                .and_then(|()| build::current_image(Build::Dev)),
        };
        built.and(downloads.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;

    // After Ctrl-C, the shell must wait until the machines are removed.
    Err(build::testbed_command(Build::Dev, "try", &[]).args(options.flags()).replace_process())
}

impl Options {
    fn parse(words: &[&str]) -> Result<Self, Failure> {
        let mut options = Self::default();
        let mut words = split_flags(words);
        while let Some(word) = words.next() {
            match word {
                "--vms" if !options.vms => options.vms = true,
                "--port" if options.port.is_none() => {
                    let port = words.next().and_then(|port| port.parse().ok());
                    let wrong =
                        || Failure::Usage("`--port` takes a number from 1 to 65535".to_owned());
                    options.port = Some(port.ok_or_else(wrong)?);
                }
                "--release" if options.release.is_none() => {
                    options.release = Some(source(word, words.next())?);
                }
                "--key" if options.key.is_none() => options.key = Some(source(word, words.next())?),
                _ => return Err(Failure::Usage(format!("unexpected argument `{word}`"))),
            }
        }

        let is_url = options.release.as_ref().map(|release| release.contains("://"));
        match (is_url, &options.key) {
            (Some(true), None) => {
                Err(Failure::Usage("a release from a URL needs `--key`".to_owned()))
            }
            (None, Some(_)) => Err(Failure::Usage("`--key` is for `--release`".to_owned())),
            _ => Ok(options),
        }
    }

    fn flags(&self) -> impl Iterator<Item = String> {
        let port = self.port.map(|port| port.to_string());
        let values = [("port", port), ("release", self.release.clone()), ("key", self.key.clone())];
        let flags =
            values.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value?)));
        flags.chain(self.vms.then(|| "--vms".to_owned()))
    }
}

/// Returns the URL after a flag, or the absolute path of a file that exists.
fn source(flag: &str, value: Option<&str>) -> Result<String, Failure> {
    let value = value.ok_or_else(|| Failure::Usage(format!("`{flag}` needs a value")))?;
    if value.contains("://") {
        return Ok(value.to_owned());
    }
    let path = fs::canonicalize(value)
        .map_err(|error| Failure::Usage(format!("cannot use `{value}`: {error}")))?;
    Ok(path.display().to_string())
}

/// Fails if a cluster runs, or if another `try` is building one. The result keeps others out.
fn refuse_second() -> Result<File, Failure> {
    if let Some(id) = labs::running() {
        return Err(Failure::First(format!(
            "lab {id} is running already\n\
             hint: `cargo xtask status` shows it, and `cargo xtask down` removes it"
        )));
    }

    // Made by the user, whose other commands write there without root.
    let labs = labs::folder();
    let lock = fs::create_dir_all(&labs)
        .and_then(|()| File::open(&labs))
        .map_err(|error| Failure::First(format!("cannot create {}: {error}", labs.display())))?;
    let busy = |_| Failure::First("another `cargo xtask try` is starting".to_owned());
    lock.try_lock().map_err(busy).map(|()| lock)
}

/// Finds a taken port before the build. Root opens it later, so other errors do not count.
fn check_port(port: NonZeroU16) -> Result<(), Failure> {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port.get())) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            Err(Failure::First(format!(
                "cannot listen on 127.0.0.1:{port}: {error}\n\
             hint: stop the other program, or leave out `--port` to get a free port"
            )))
        }
        _ => Ok(()),
    }
}

/// Installs the packages, or returns the reason why this computer cannot run the cluster.
fn prepare_computer(options: &Options) -> Result<(), String> {
    if !sudo::ask("to install packages, build the image and start the machines") {
        return Err(sudo::REFUSED.to_owned());
    }
    let probe = |probes| probes::unmet(probes).map_or(Ok(()), Err);
    probe(&[probes::NAMESPACES, probes::TUN])?;
    if !options.vms {
        probe(&[probes::CGROUPS, probes::OVERLAY])?;
    }

    let machines = if options.vms { Need::Machines } else { Need::Containers };
    packages::ensure(&[Need::Network, Need::Gateway, Need::Image, machines])
        .map_err(|failure| failure.to_string())?;
    probe(&[probes::ROUTER])
}

/// Starts `up --local`. The notice comes twice, since the build scrolls it away.
fn fall_back(why: &str, words: &[&str]) -> Result<(), Failure> {
    let mut notice = format!(
        "`cargo xtask try` cannot run on this computer: {why}\n\
         You get `cargo xtask up --local` instead. Its store and scheduler are real, but its units are \
         simulated:\nno container runs, and there is no site."
    );
    if !words.is_empty() {
        notice.extend([format!(" `{}` has no effect.", words.join(" "))]);
    }

    say(&format!("{notice}\n"));
    sudo::give_up();
    build::testbed("up", &["--local"])?;
    say(&format!("\n{notice}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn wrong_options_are_refused_before_the_build() {
        for words in [&["--vms", "--port", "80"][..], &["--port=80", "--vms"]] {
            assert_eq!(
                Options::parse(words).unwrap(),
                Options { vms: true, port: NonZeroU16::new(80), ..Options::default() }
            );
        }
        let releases = ["--release", "--release /nonexistent", "--release https://a", "--key /"];
        let others = ["--port", "--port 0", "--port=65536", "--vms=no", "--vms --vms", "node1"];
        for line in others.into_iter().chain(releases) {
            let words: Vec<_> = line.split(' ').collect();
            assert_matches!(Options::parse(&words), Err(Failure::Usage(_)), "{line}");
        }
    }
}
