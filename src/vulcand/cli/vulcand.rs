//! Command line of `vulcand`.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, ArgMatches, CommandFactory as _, FromArgMatches as _, Parser};
use ipnet::IpNet;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::certificates::Wish;
use crate::error::{Cause, ObjectError};
use crate::run::{World, run};
use crate::settings::{self, KeptLog, Settings};
use crate::wire::Issuer;
use crate::wire::seal::SealError;
use base::cli::applet::Applet;
use base::cli::local_store::{LocalStore, TLS_FOLDER};
use base::cli::output::Output;
use base::cli::{daemon, endpoints, environment, go_flags};
use base::exit::{Exit, chain};
use base::file_error::{FileError, failed};
use base::go;
use base::host::process;
use base::http::client::{HttpClient, Login};
use base::http::proxy::Proxies;
use base::limits::DESCRIPTORS_RESERVED;
use base::net::tls::{TlsFiles, Trust, certified_key, read_key_file};
use base::net::{MemoryNet, Net, TokioNet};
use base::tasks::Tasks;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;
use rpc::keys_v3::KeysV3;
use rpc::v3;
use rpc::wire::prefixes::VULCAND;
use rpc::wire::requests::{ACCESS_LOG_SETTING, API_PORT};

const ABOUT: &str = "Load-balance HTTP requests, configured through the store";

/// The applet.
pub const APPLET: Applet =
    Applet { name: "vulcand", about: ABOUT, command: Flags::command, run: main, ..Applet::PLAIN };

/// Id of the issuer of `-acme`, and of `vctl acme` by default.
pub(super) const ISSUER: &str = "default";
/// Name of the private key among the credentials of the image's unit.
const CREDENTIAL: &str = "store-key";
/// Maximum number of client connections, whatever the descriptors allow.
const CONNECTIONS_MAX: u64 = 1 << 18;

#[derive(Debug, Parser)]
#[command(name = "vulcand", about = ABOUT, version, rename_all = "camelCase", args_override_self = true)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
struct Flags {
    /// Store endpoint; may be repeated [default: the store of this machine]
    #[arg(long, value_name = "URL")]
    etcd: Vec<String>,
    /// Directory of the keys
    #[arg(long, value_name = "PATH", default_value = VULCAND.trim_start_matches('/'))]
    etcd_key: String,
    /// API of the store that has the keys: 2 or 3
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=3))]
    etcd_api_ver: u8,
    /// CA certificates that verify the store
    #[arg(long, value_name = "FILE")]
    etcd_ca_file: Option<String>,
    /// Client certificate for the store
    #[arg(long, value_name = "FILE")]
    etcd_cert_file: Option<String>,
    /// Its private key
    #[arg(long, value_name = "FILE")]
    etcd_key_file: Option<String>,
    /// Do not verify the store's certificate
    #[arg(long)]
    etcd_insecure_skip_verify: bool,
    /// Refuse store endpoints without `https://`
    #[arg(long = "etcdEnableTLS")]
    etcd_enable_tls: bool,
    /// Username for the store
    #[arg(long, value_name = "NAME")]
    etcd_username: Option<String>,
    /// Its password [default: `VULCAND_ETCD_PASSWORD`]
    #[arg(long, value_name = "TEXT")]
    etcd_password: Option<String>,
    /// Serve the fleet services that have a route
    #[arg(long, value_name = "BOOL", default_value = "true", action = ArgAction::Set, value_parser = boolean)]
    services: bool,
    /// Address for clients [default: all]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    interface: String,
    /// Port for clients
    #[arg(long, default_value_t = 8181)]
    port: u16,
    /// Listen at that port; otherwise only where keys say so
    #[arg(long, value_name = "BOOL", default_value = "true", action = ArgAction::Set, value_parser = boolean)]
    default_listener: bool,
    /// File with a certificate and its private key: that port speaks TLS
    #[arg(long, value_name = "FILE")]
    cert_path: Option<PathBuf>,
    /// Turn ACME on for the cluster unless it is, and accept the CA's terms; `on` for no address [default: `VULCAND_ACME`]
    #[arg(long, value_name = "EMAIL")]
    acme: Option<String>,
    /// Directory of the CA for that [default: `VULCAND_ACME_DIRECTORY`, or Let's Encrypt]
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// API address
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    api_interface: String,
    /// API port
    #[arg(long, value_name = "PORT", default_value_t = API_PORT)]
    api_port: u16,
    /// Key that seals the private keys of hosts [default: `VULCAND_SEAL_KEY`, or the cluster's]
    #[arg(long, value_name = "HEX")]
    seal_key: Option<String>,
    /// Timeout for request headers, for each read of a request body, and for idle clients
    #[arg(long, alias = "readTimeout", value_name = "TIME", default_value = "1m", value_parser = time)]
    server_read_timeout: Duration,
    /// Timeout for each write to a client
    #[arg(long, alias = "writeTimeout", value_name = "TIME", default_value = "1m", value_parser = time)]
    server_write_timeout: Duration,
    /// Maximum size of the request headers
    #[arg(long, value_name = "BYTES", default_value_t = 64 << 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(256..=16 << 20))]
    server_max_header_bytes: u32,
    /// Timeout for connecting to a server
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    endpoint_dial_timeout: Duration,
    /// Timeout for response headers, and for each read of a response body
    #[arg(long, value_name = "TIME", default_value = "50s", value_parser = time)]
    endpoint_read_timeout: Duration,
    /// Keep the forwarded headers of clients, for all frontends
    #[arg(long)]
    trust_forward_header: bool,
    /// Keep those of these addresses and networks only
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = base::route::options::network)]
    trusted_proxies: Vec<IpNet>,
    /// Take the PROXY protocol at the ports that need no key
    #[arg(long)]
    proxy_protocol: bool,
    /// Directory for the last configuration [default: `STATE_DIRECTORY`]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Access log file; `-` is standard output
    #[arg(long, value_name = "FILE")]
    access_log: Option<PathBuf>,
    /// `DEBUG`, `INFO`, `WARN` or `ERROR`
    #[arg(long, value_name = "LEVEL", default_value = "WARN", value_parser = settings::severity)]
    log_severity: &'static str,
    /// PID file
    #[arg(long, value_name = "FILE")]
    pid_path: Option<PathBuf>,
    /// Has no effect: the log goes to standard error
    #[arg(long, value_parser = ["console", "syslog"])]
    log: Option<String>,
    /// Has no effect: reads of the store have a quorum
    #[arg(long, value_name = "NAME")]
    etcd_consistency: Option<String>,
    #[arg(long, hide = true)]
    etcd_sync_interval_seconds: Option<u64>,
    #[arg(long, hide = true, value_parser = ["etcd"])]
    engine: Option<String>,
    #[arg(long, hide = true, alias = "statsdPrefix")]
    statsd_addr: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FlagError {
    #[error("statsd is not supported; the API has `/metrics`")]
    Statsd,
    #[error("`-etcdKey` must name a directory")]
    EmptyPrefix,
    #[error("`-etcd` must name endpoints, and with `-etcdEnableTLS` only `https://`")]
    Endpoints,
    #[error("cannot use `{}`", path.display())]
    Certificate { path: PathBuf, source: Cause },
    #[error("cannot use `-acme`")]
    Acme(#[source] ObjectError),
    #[error(transparent)]
    TlsFile(std::io::Error),
    #[error(transparent)]
    Url(#[from] base::url::UrlError),
    #[error(transparent)]
    SealKey(#[from] SealError),
    #[error(transparent)]
    Write(#[from] FileError),
}

fn boolean(text: &str) -> Result<bool, &'static str> {
    go::boolean(text).ok_or("write `true` or `false`")
}

fn time(text: &str) -> Result<Duration, String> {
    let time = go_flags::duration(text)?;
    let is_valid = !time.is_zero() && time <= Duration::from_hours(24 * 7);
    if is_valid { Ok(time) } else { Err("write a time above 0, up to `168h`".to_owned()) }
}

fn main(matches: &ArgMatches) -> Result<Exit, clap::Error> {
    let exit = serve(&Flags::from_arg_matches(matches)?);
    // The next start may fail too. Clients must be refused meanwhile, so that they turn to another balancer.
    if exit != Exit::Ok {
        daemon::release_inherited_sockets();
    }
    Ok(exit)
}

fn serve(flags: &Flags) -> Exit {
    let prepared = flags.settings().and_then(|settings| Ok((settings, flags.world()?)));
    let (settings, world) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            Output::of_process().complain(format_args!("vulcand: {}", chain(&error)));
            return Exit::Config;
        }
    };
    daemon::start_logging(&settings.severity.to_lowercase());
    // Otherwise the freed buffers of parked connections would stay in memory.
    process::use_small_pages().ok();
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    daemon::run_on(threads, |stop| async move {
        match run(settings, world(), stop, daemon::notify_ready).await {
            Ok(()) => Exit::Ok,
            Err(error) => {
                daemon::log_failure("vulcand", &error);
                Exit::Failure
            }
        }
    })
}

/// Replaces the machine's certificate by the balancer's, under the image's unit. Only systemd can read its key.
fn with_credential(tls: TlsFiles) -> TlsFiles {
    let credential = environment::variable("CREDENTIALS_DIRECTORY")
        .map(|folder| format!("{folder}/{CREDENTIAL}"));
    match credential {
        Some(key)
            if tls.key == Some(format!("{TLS_FOLDER}/client-key.pem"))
                && Path::new(&key).exists() =>
        {
            TlsFiles {
                certificate: Some(format!("{TLS_FOLDER}/balancer.pem")),
                key: Some(key),
                ..tls
            }
        }
        Some(_) | None => tls,
    }
}

/// Serves the API inside a client, on the default store. It opens no port. Call it outside of a runtime.
///
/// The result ends with `stop`. It sends its network once the API answers there.
pub(super) fn api_in_process(
    stop: CancellationToken,
    ready: oneshot::Sender<Arc<dyn Net>>,
) -> Result<impl Future<Output = ()>, FlagError> {
    let flags = Flags::parse_from(["vulcand", "--defaultListener=false"]);
    let (settings, world) =
        (Settings { saved: None, interface: None, ..flags.settings()? }, flags.world()?);
    Ok(async move {
        let net: Arc<dyn Net> = Arc::new(MemoryNet::default());
        let world = World { net: net.clone(), id_prefix: None, ..world() };
        run(settings, world, stop, || drop(ready.send(net))).await.ok();
    })
}

impl Flags {
    fn settings(&self) -> Result<Settings, FlagError> {
        if self.statsd_addr.as_ref().is_some_and(|address| !address.is_empty()) {
            return Err(FlagError::Statsd);
        }
        let prefix = self.etcd_key.trim_matches('/');
        if prefix.is_empty() {
            return Err(FlagError::EmptyPrefix);
        }
        let certificate = self.cert_path.as_ref().map(|path| {
            let text = read_key_file(path).map_err(FlagError::TlsFile)?;
            certified_key(&text, &text)
                .map_err(|why| FlagError::Certificate { path: path.clone(), source: why.into() })
        });
        let seal_key = self.seal_key.clone().filter(|key| !key.is_empty());
        let seal_key = seal_key.or_else(|| environment::variable("VULCAND_SEAL_KEY"));
        let folder = self
            .state_dir
            .clone()
            .or_else(|| Some(environment::variable("STATE_DIRECTORY")?.into()));
        if let Some(folder) = &folder {
            std::fs::create_dir_all(folder).map_err(failed("write", folder))?;
        }
        if let Some(path) = &self.pid_path {
            std::fs::write(path, std::process::id().to_string()).map_err(failed("write", path))?;
        }
        process::raise_descriptors().ok();
        // Each client may also need a connection to a server.
        let connections =
            process::descriptors().unwrap_or(u64::MAX).saturating_sub(DESCRIPTORS_RESERVED) * 2 / 3;
        Ok(Settings {
            stop_mark: environment::variable("RUNTIME_DIRECTORY")
                .map(|run| Path::new(&run).join("stopping")),
            prefix: format!("/{prefix}"),
            listen: self.default_listener.then(|| format!("{}:{}", self.interface, self.port)),
            certificate: certificate.transpose()?,
            interface: Some(self.interface.clone()),
            trusted_proxies: self.trusted_proxies.clone(),
            has_proxy_protocol: self.proxy_protocol,
            issuer: self.issuer().map_err(FlagError::Acme)?,
            api: format!("{}:{}", self.api_interface, self.api_port),
            seal_key: seal_key.map(|text| text.parse()).transpose()?,
            client_read: self.server_read_timeout,
            client_write: self.server_write_timeout,
            head_bytes_max: self.server_max_header_bytes as usize,
            dial: self.endpoint_dial_timeout,
            server_read: self.endpoint_read_timeout,
            trusts_forwarded: self.trust_forward_header,
            connections_max: usize::try_from(connections.clamp(16, CONNECTIONS_MAX)).unwrap_or(16),
            saved: folder.map(|folder| folder.join("keys.json")),
            access_log: self.access_log.clone(),
            kept_log: environment::variable("LOGS_DIRECTORY").map(|logs| KeptLog {
                spool: Path::new(&logs).join("access"),
                setting: ACCESS_LOG_SETTING.into(),
            }),
            severity: self.log_severity,
        })
    }

    fn issuer(&self) -> Result<Option<Issuer>, ObjectError> {
        let [email, directory_url] =
            [(&self.acme, "VULCAND_ACME"), (&self.acme_directory, "VULCAND_ACME_DIRECTORY")].map(
                |(flag, name)| {
                    flag.clone().or_else(|| environment::variable(name)).unwrap_or_default()
                },
            );
        if email.is_empty() && directory_url.is_empty() {
            return Ok(None);
        }
        let issuer = Issuer { id: ISSUER.to_owned(), email, directory_url };
        Wish::of_issuer(&issuer).map(|_| Some(issuer))
    }

    /// Checks the way to the store. The result makes the clients, inside of the runtime.
    fn world(&self) -> Result<impl FnOnce() -> World + use<>, FlagError> {
        let mut local = LocalStore::of_etcdctl();
        let named = Some(self.etcd.join(",")).filter(|list| !list.is_empty());
        let named = local.endpoints(named).map_err(FlagError::TlsFile)?;
        let urls = endpoints::parse(named.as_deref().unwrap_or(endpoints::DEFAULT))?;
        if urls.is_empty()
            || (self.etcd_enable_tls && urls.iter().any(|url| !url.origin.is_encrypted()))
        {
            return Err(FlagError::Endpoints);
        }
        let [authorities, certificate, key] =
            [&self.etcd_ca_file, &self.etcd_cert_file, &self.etcd_key_file].map(Clone::clone);
        let trust = if self.etcd_insecure_skip_verify { Trust::Anybody } else { Trust::Known };
        let net = Arc::new(TokioNet::with_inherited(daemon::inherited_sockets()));
        let tls =
            with_credential(local.complete(TlsFiles { authorities, certificate, key }, &urls));
        let id_prefix = tls
            .holder()
            .and_then(|own| own.role.map(|_| format!("{}-", own.subject.name)))
            .unwrap_or_default();
        let secured = tls.secure(net.clone(), trust).map_err(FlagError::TlsFile)?;
        let password =
            self.etcd_password.clone().or_else(|| environment::variable("VULCAND_ETCD_PASSWORD"));
        let login = self
            .etcd_username
            .clone()
            .map(|user| Login::Password { user, password: password.unwrap_or_default() });
        let is_v3 = self.etcd_api_ver == 3;
        let (has_services, proxies) = (self.services, Proxies::of_process());
        Ok(move || {
            let http = HttpClient::new(secured.clone()).with_login(login.as_ref());
            let v2: Arc<dyn Keys> = Arc::new(KeysClient::new(http, urls.clone()));
            let keys = if is_v3 {
                let list = urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let settings = v3::Settings { login, ..v3::Settings::of(urls) };
                Arc::new(KeysV3::new(v3::Client::new(secured, Tasks::default(), settings), list))
            } else {
                v2.clone()
            };
            World {
                net,
                keys,
                services: has_services.then_some(v2),
                id_prefix: Some(id_prefix),
                proxies,
            }
        })
    }
}
