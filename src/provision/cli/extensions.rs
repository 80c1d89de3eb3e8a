//! `corebox extensions`: merges the system extensions that the cloud-config names.

use std::path::Path;
use std::sync::Arc;

use clap::{ArgMatches, Command};

use crate::cloudinit::Root;
use crate::extensions::{Extensions, Store};
use base::cli::BINARY;
use base::cli::output::Output;
use base::cli::runtime::on_this_thread;
use base::exit::{Exit, chain};
use base::host::Linux;
use base::http::proxy::Proxies;
use base::http::web::WebClient;
use base::journal;
use base::net::TokioNet;

/// Name of the command.
pub const NAME: &str = "extensions";

/// Directory that only the image has.
const IMAGE: &str = "/usr/share/corebox/extensions";

/// Exit code for failures that another attempt would repeat. The unit knows it.
const LASTING: Exit = Exit::Code(2);

/// Returns the command line.
pub fn command() -> Command {
    let apply = Command::new("apply").about("Fetch the missing extensions, and merge all");
    let link = Command::new("link").about("Link the installed extensions for systemd-sysext");
    Command::new(NAME)
        .about("Merge Docker and the extensions of the cloud-config into /usr")
        .subcommands([apply, link])
        .subcommand_required(true)
}

/// Runs the command.
pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    journal::start("info", journal::Format::Journal);
    let mut fail = |text: String| {
        output.complain(format_args!("{BINARY}: {text}"));
        Exit::Failure
    };
    if !Path::new(IMAGE).exists() {
        return fail("this is not a CoreBox machine, so nothing is merged".to_owned());
    }
    let store = Store(Root::new("/"));
    if matches.subcommand_name() == Some("link") {
        return store.link().map_or_else(|error| fail(chain(&error)), |_| Exit::Ok);
    }
    let agent = concat!("corebox/", env!("CARGO_PKG_VERSION"));
    let web =
        WebClient::new(Arc::new(TokioNet::default()), agent).with_proxies(Proxies::of_process());
    let extensions = Extensions { store, host: Arc::new(Linux::default()), web };
    match on_this_thread(extensions.apply()) {
        Ok(failures) if failures.is_empty() => Exit::Ok,
        Ok(failures) => {
            for failure in &failures {
                fail(chain(failure));
            }
            let is_lasting = failures.iter().all(|failure| failure.source.is_lasting());
            if is_lasting { LASTING } else { Exit::Failure }
        }
        Err(error) => fail(chain(&error)),
    }
}
