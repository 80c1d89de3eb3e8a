//! `flannel`: shows the container network, and is the CNI plugin that connects containers to it.

use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use crate::cni::{CniCall, call};
use crate::wire::cni::{CniConfig, Code, failure, versions};
use crate::wire::status::{NodeStatus, Path, PeerStatus};
use base::cli::applet::Applet;
use base::cli::output::{Format, Listing, Output, format_argument};
use base::cli::{environment, runtime};
use base::exit::{Exit, chain};
use base::host::Linux;
use base::http::client::{HttpClient, Request};
use base::limits::REQUEST_BYTES_MAX;
use base::net::TokioNet;
use base::url::Url;

/// The entry in the table of applets.
pub const APPLET: Applet =
    Applet { name: NAME, about: ABOUT, command, run: |matches| Ok(run(matches)), ..Applet::PLAIN };

const NAME: &str = "flannel";
const ABOUT: &str = "Show the container network; connect containers to it, as a CNI plugin";

/// Time limit for the daemon to answer.
const DEADLINE: Duration = Duration::from_secs(10);

fn command() -> Command {
    Command::new(NAME)
        .about(ABOUT)
        .long_about(
            "Show the container network of this machine, or connect a container to it.\n\n\
             A container runtime calls this program as a CNI plugin, with the command in CNI_COMMAND \
             and the configuration on standard input. It delegates to the plugin `bridge`, or to the \
             one in `delegate`.",
        )
        .disable_version_flag(true)
        .subcommand(
            Command::new("status")
                .about("Show the subnet of this machine, and whether the others can be reached")
                .arg(
                    Arg::new("subnet-file")
                        .long("subnet-file")
                        .value_name("FILE")
                        .default_value("/run/flannel/subnet.env")
                        .help("The file that `flanneld` writes"),
                )
                .arg(format_argument()),
        )
}

/// Shows the state that the daemon tells.
fn status(matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let socket = PathBuf::from(text("subnet-file")).with_extension("sock");
    let format = matches.get_one::<Format>("output").copied().unwrap_or_default();
    let asked = async {
        let server = format!("unix://{}", socket.display()).parse::<Url>();
        let server = server.map_err(|error| error.to_string())?;
        let http = HttpClient::new(Arc::new(TokioNet::default()));
        let request = Request::get("/status").within(DEADLINE);
        let answer = http.call(&server.origin, request).await.map_err(|error| chain(&error))?;
        if answer.status != http::StatusCode::OK {
            return Err(String::from_utf8_lossy(&answer.body).into_owned());
        }
        serde_json::from_slice::<NodeStatus>(&answer.body).map_err(|error| error.to_string())
    };
    match runtime::on_this_thread(asked) {
        Ok(status) => {
            if format != Format::Table {
                let rows = std::slice::from_ref(&status);
                output.listing(format, &Listing { headers: &[], rows, cells: |_| Vec::new() });
                return Exit::Ok;
            }
            output.line(format_args!(
                "{} of {} by {} over {}, MTU {}\n",
                status.subnets.replace('-', "/"),
                status.networks.join(" and "),
                status.backend,
                status.interface,
                status.mtu
            ));
            let headers = &["SUBNET", "MACHINE", "PACKETS", "ANSWERS IN", "LAST SEEN"];
            output.listing(format, &Listing { headers, rows: &status.peers, cells });
            Exit::Ok
        }
        Err(why) => {
            output.complain(format_args!("{NAME}: cannot ask flanneld: {}", why.trim_end()));
            output.complain("hint: run `systemctl status flanneld`");
            Exit::Failure
        }
    }
}

fn cells(peer: &PeerStatus) -> Vec<String> {
    let packets = match peer.path {
        Path::Unknown => "",
        Path::Open => "arrive",
        Path::ShortOnly => "only short ones arrive",
        Path::Closed => "do not arrive",
    };
    let took = peer.round_trip_us.map(Duration::from_micros);
    vec![
        peer.subnets.replace('-', "/"),
        peer.address.clone(),
        packets.to_owned(),
        took.map(|took| format!("{:.1} ms", took.as_secs_f64() * 1000.0)).unwrap_or_default(),
        peer.seen_s.map(|seconds| format!("{seconds} s ago")).unwrap_or_default(),
    ]
}

fn run(matches: &ArgMatches) -> Exit {
    if let Some(matches) = matches.subcommand_matches("status") {
        return status(matches);
    }
    let mut output = Output::of_process();
    let Some(command) = environment::variable("CNI_COMMAND") else {
        output.complain(format_args!(
            "{NAME}: CNI_COMMAND is not set; a container runtime sets it when it calls this plugin"
        ));
        return Exit::Usage;
    };
    if command == "VERSION" {
        output.line(versions());
        return Exit::Ok;
    }
    let mut input = Vec::new();
    let limit = REQUEST_BYTES_MAX as u64;
    if let Err(error) = std::io::stdin().take(limit).read_to_end(&mut input) {
        output.line(failure("", Code::Io, &format!("cannot read the configuration: {error}")));
        return Exit::Failure;
    }
    let variable = |name| environment::variable(name).unwrap_or_default();
    let folders = variable("CNI_PATH").split(':').map(PathBuf::from).collect();
    let cni = CniCall { command, container: variable("CNI_CONTAINERID"), folders };
    match runtime::on_this_thread(call(&Linux::default(), &cni, &input)) {
        Ok(answer) => {
            output.text(String::from_utf8_lossy(&answer.output));
            if answer.success { Exit::Ok } else { Exit::Failure }
        }
        Err(error) => {
            let config = CniConfig::parse(&input);
            let version =
                config.as_ref().map(|config| config.text("cniVersion")).unwrap_or_default();
            output.line(failure(version, error.code(&cni.command), &chain(&error)));
            Exit::Failure
        }
    }
}
