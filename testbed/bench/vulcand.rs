//! `bench vulcand`: the same server behind vulcand, nginx and `HAProxy`, in interleaved rounds.
//!
//! Each proxy has the first core. `wrk`, the server and the store share the others. If those are the limit,
//! all proxies look alike, so each rate is also given for a second of the proxy's CPU time.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use base::clock::{Clock as _, SystemClock};
use base::net::tls::{Subject, Validity, self_signed};
use clap::Args;
use rustix::process::Signal;
use serde_json::json;
use testbed::error::LabError;
use testbed::etcd::{Member, TestEnv};
use testbed::lab::LabFolders;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::store::Store;
use testbed::{proc, wait};

use crate::figures::{Figures, median};

const SOON: Duration = Duration::from_mins(1);
const ROWS: [&str; 10] =
    ["plain", "tls", "http2", "large", "idle", "key", "changes", "power", "log", "routes"];
const PROXIES: [&str; 3] = ["vulcand", "nginx", "haproxy"];
/// Port of the server. The proxies have the next ones, each with TLS at ten more.
const SERVER: u16 = 18100;
/// Port of the balancer with one route.
const ALONE: u16 = SERVER + 50;
/// Port of the server whose machine loses power.
const DOOMED: u16 = SERVER + 60;
const CONNECTIONS: u32 = 64;
/// Requests at once on a connection of HTTP/2.
const STREAMS: u32 = 8;
const IDLE: usize = 10_000;
const ROUTES: u32 = 10_000;

/// Rows and their length.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rows to measure [default: all]
    #[arg(value_parser = ROWS)]
    rows: Vec<String>,
    /// Number of rounds; each figure is the median
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Length of a load in seconds
    #[arg(long, default_value_t = 3)]
    seconds: u32,
}

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    base::host::process::raise_descriptors().ok();
    let dir = LabFolders::create()?.dir;
    let mut store = TestEnv::new(&dir.display().to_string(), "store")?.cluster(&["one"])?.remove(0);
    store.start_healthy()?;
    let site = Site { dir: &dir, store: &store, options };
    site.prepare()?;
    let server = site.server(SERVER)?;
    crate::measure_rows(&ROWS, &options.rows, |row, figures| match row {
        "plain" => site.compare("1 KB", ("http", "small"), figures),
        "tls" => site.compare("1 KB with TLS", ("https", "small"), figures),
        "http2" => site.compare("1 KB with HTTP/2", ("h2", "small"), figures),
        "large" => site.compare("10 MB", ("http", "large"), figures),
        "idle" => site.idle(figures),
        "key" => site.key(figures),
        "changes" => site.changes(figures),
        "log" => site.log(figures),
        "power" => site.power(figures),
        _ => site.routes(figures),
    })?;
    drop((server, store));
    fs::remove_dir_all(&dir).map_err(LabError::file("remove", &dir))
}

/// Result of `wrk`.
struct Load {
    requests: f64,
    failures: f64,
    p99_ms: f64,
    /// CPU time of the proxy in seconds.
    cpu: f64,
}

struct Site<'a> {
    dir: &'a Path,
    store: &'a Member,
    options: &'a Options,
}

impl Site<'_> {
    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> Result<PathBuf, LabError> {
        let path = self.dir.join(name);
        fs::write(&path, text).map_err(LabError::file("write", &path))?;
        Ok(path)
    }

    fn prepare(&self) -> Result<(), LabError> {
        self.write("large", vec![b'x'; 10_000_000])?;
        let subject = Subject { name: "bench".to_owned(), hosts: vec!["localhost".to_owned()] };
        let issued = self_signed(&subject, Validity { from: SystemClock.now(), days: 1 });
        let issued = issued.map_err(LabError::file("fill", self.dir))?;
        self.write("both.pem", issued.certificate + &issued.key)?;
        let plain = json!({"Protocol": "http", "Address": {"Address": format!("127.0.0.1:{}", SERVER + 1)}});
        self.put("listeners/plain", &plain)?;
        self.put("backends/b/backend", &json!({"Type": "http"}))?;
        self.add_server("0", SERVER)?;
        self.add_route("0", "h0.example")
    }

    fn put(&self, path: &str, value: &serde_json::Value) -> Result<(), LabError> {
        Store::on_this_host(self.store.client).set(&format!("/vulcand/{path}"), &value.to_string())
    }

    fn add_server(&self, id: &str, port: u16) -> Result<(), LabError> {
        self.put(
            &format!("backends/b/servers/{id}"),
            &json!({"URL": format!("http://127.0.0.1:{port}")}),
        )
    }

    fn add_route(&self, id: &str, host: &str) -> Result<(), LabError> {
        let route = format!("Host(`{host}`) && PathRegexp(`/.*`)");
        self.put(&format!("frontends/{id}/frontend"), &json!({"BackendId": "b", "Route": route}))
    }

    fn nginx(&self, program: Program, port: u16, servers: &str) -> Result<Program, LabError> {
        let dir = self.dir.display();
        let text = format!(
            "daemon off; master_process off; pid {dir}/{port}.pid; events {{ worker_connections 11000; }}
             http {{ access_log off; sendfile on; keepalive_requests 100000000; {servers} }}"
        );
        Ok(program
            .args(["nginx", "-e", "stderr", "-c"])
            .arg(self.write(&format!("{port}.conf"), text)?))
    }

    fn server(&self, port: u16) -> Result<RunningProgram, LabError> {
        let (dir, small) = (self.dir.display(), "x".repeat(1000));
        let text = format!(
            "server {{ listen 127.0.0.1:{port}; root {dir}; location /small {{ return 200 {small}; }} }}"
        );
        self.start(self.nginx(beside(), port, &text)?, port)
    }

    /// Starts a proxy on the first core. Returns it with its port.
    fn proxy(&self, name: &str) -> Result<(RunningProgram, u16), LabError> {
        let port = (SERVER + 1..).zip(PROXIES).find(|(_, it)| *it == name).map_or(0, |it| it.0);
        let (program, tls, pem) =
            (Program::line("taskset -c 0"), port + 10, self.dir.join("both.pem"));
        let pem = pem.display();
        let program = match name {
            "nginx" => self.nginx(program, port, &format!(
                "upstream b {{ server 127.0.0.1:{SERVER}; keepalive 256; keepalive_requests 100000000; }}
                 server {{ listen 127.0.0.1:{port}; listen 127.0.0.1:{tls} ssl http2; ssl_protocols TLSv1.3;
                   ssl_certificate {pem}; ssl_certificate_key {pem};
                   location / {{ proxy_pass http://b; proxy_http_version 1.1; proxy_set_header Connection '';
                     proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
                     proxy_set_header X-Forwarded-Host $host; proxy_set_header X-Forwarded-Proto $scheme;
                     proxy_max_temp_file_size 0; proxy_buffers 8 64k; }} }}"
            ))?,
            "haproxy" => program.args(["haproxy", "-db", "-f"]).arg(self.write("haproxy.cfg", format!(
                "global\n nbthread 1\n maxconn 10500\n no strict-limits\n\
                 listen b\n mode http\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n\
                 bind 127.0.0.1:{port}\n bind 127.0.0.1:{tls} ssl crt {pem} alpn h2,http/1.1\n http-reuse always\n option forwardfor\n\
                 option splice-auto\n http-request set-header X-Forwarded-Host %[req.hdr(host)]\n\
                 http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]\n server s 127.0.0.1:{SERVER}\n"
            ))?),
            _ => program.arg(testbed::binary()).args(
                format!("vulcand -etcd http://{} -interface 127.0.0.1 -port {tls} -apiPort {} -certPath", self.store.client, tls + 10).split(' '),
            ).arg(pem.to_string()),
        };
        Ok((self.start(program, port)?, port))
    }

    fn start(&self, program: Program, port: u16) -> Result<RunningProgram, LabError> {
        let mut running = program.start(Lifetime::Owned, &self.dir.join(format!("{port}.log")))?;
        wait::until_exactly("an answer", SOON, || {
            running.check().and_then(|()| get(port, "h0.example"))
        })?;
        Ok(running)
    }

    /// Runs `wrk` with a script of Lua.
    fn load(&self, proxy: &RunningProgram, url: &str, script: &str) -> Result<Load, LabError> {
        let report = r#"function done(all, latency) local e = all.errors
            print("=", all.requests, e.connect + e.read + e.write + e.status + e.timeout, latency:percentile(99) / 1000) end"#;
        let script =
            self.write("wrk.lua", format!("wrk.headers.Host = 'h0.example'\n{script}\n{report}"))?;
        let connections = if url.ends_with("large") { 4 } else { CONNECTIONS };
        let line = format!("wrk -t1 -c{connections} -d{} {url} -s", self.options.seconds);
        let before = proc::cpu(proxy.id())?;
        let text = beside().args(line.split(' ')).arg(script).run(SOON * 10)?;
        let numbers = text.rsplit('=').next().unwrap_or_default().split_whitespace();
        match numbers.filter_map(|it| it.parse().ok()).collect::<Vec<f64>>()[..] {
            [requests, failures, p99_ms] => {
                Ok(Load { requests, failures, p99_ms, cpu: proc::cpu(proxy.id())? - before })
            }
            _ => Err(LabError::Missing(format!("wrk says {text}"))),
        }
    }

    /// Runs `h2load`, with as many requests at once as `wrk` has.
    fn load_http2(&self, proxy: &RunningProgram, port: u16) -> Result<Load, LabError> {
        let (clients, seconds) = (CONNECTIONS / STREAMS, self.options.seconds);
        let line = format!(
            "h2load -c{clients} -m{STREAMS} -D{seconds} -H:authority:h0.example https://127.0.0.1:{port}/small"
        );
        let before = proc::cpu(proxy.id())?;
        let text = beside().args(line.split(' ')).run(SOON * 10)?;
        let counts =
            text.lines().find_map(|line| line.strip_prefix("status codes:")).unwrap_or_default();
        match counts.split(' ').filter_map(|word| word.parse().ok()).collect::<Vec<f64>>()[..] {
            [requests, a, b, c] if requests > 0.0 => Ok(Load {
                requests,
                failures: a + b + c,
                p99_ms: 0.0,
                cpu: proc::cpu(proxy.id())? - before,
            }),
            _ => Err(LabError::Missing(format!("h2load says {text}"))),
        }
    }

    fn compare(
        &self,
        what: &str,
        (scheme, file): (&str, &str),
        figures: &mut Figures,
    ) -> Result<(), LabError> {
        let proxies = PROXIES.iter().map(|name| self.proxy(name)).collect::<Result<Vec<_>, _>>()?;
        let all = |script: &str| {
            let loads = proxies.iter().map(|(proxy, port)| {
                let port = port + if scheme == "http" { 0 } else { 10 };
                let load = if scheme == "h2" {
                    self.load_http2(proxy, port)?
                } else {
                    self.load(proxy, &format!("{scheme}://127.0.0.1:{port}/{file}"), script)?
                };
                if load.failures > 0.0 {
                    Err(LabError::Missing(format!("requests to port {port} fail")))
                } else {
                    Ok(load)
                }
            });
            loads.collect::<Result<Vec<Load>, LabError>>()
        };
        // A relay that parses nothing needs about 0.7 of the peers' CPU time.
        let least = 0.9;
        for _ in 0..self.options.rounds {
            let loads = all("")?;
            let rate = |load: &Load| load.requests / f64::from(self.options.seconds);
            for (name, load) in PROXIES.iter().zip(&loads) {
                figures.add(&format!("{what}: {name}"), "a second", None, rate(load));
                figures.add(
                    &format!("{what}: CPU time of {name}"),
                    "µs each",
                    None,
                    load.cpu * 1e6 / load.requests,
                );
            }
            let share =
                |of: &dyn Fn(&Load) -> f64| of(&loads[0]) / of(&loads[1]).max(of(&loads[2]));
            figures.add_with_least(&format!("{what}: ÷ the better"), least, share(&rate));
            figures.add_with_least(
                &format!("{what}: the same by CPU time"),
                least,
                share(&|it| it.requests / it.cpu),
            );
            if file == "small" && scheme != "h2" {
                let pause_ms = (f64::from(CONNECTIONS) * 2000.0
                    / rate(&loads[1]).max(rate(&loads[2])))
                .round();
                let half = all(&format!(
                    "function delay() return math.random(0, {}) end",
                    pause_ms * 2.0
                ))?;
                let p99 = half[0].p99_ms / half[1].p99_ms.min(half[2].p99_ms);
                figures.add(
                    &format!("{what}: p99 at half of the load ÷ the better"),
                    "",
                    Some(1.2),
                    p99,
                );
            }
        }
        Ok(())
    }

    /// Compares a balancer that keeps its access log to one that does not. They take turns.
    fn log(&self, figures: &mut Figures) -> Result<(), LabError> {
        let (plain, port) = self.proxy("vulcand")?;
        let flags = format!(
            "vulcand -etcd http://{} -interface 127.0.0.1 -port {ALONE} -apiPort {}",
            self.store.client,
            ALONE + 1
        );
        let program = Program::line("taskset -c 0").arg(testbed::binary()).args(flags.split(' '));
        let logging = self.start(program.env("LOGS_DIRECTORY", self.dir), ALONE)?;

        let agent = "wrk.headers['User-Agent'] = 'Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0'";
        for _ in 0..self.options.rounds {
            let without = self.load(&plain, &format!("http://127.0.0.1:{port}/small"), agent)?;
            let with = self.load(&logging, &format!("http://127.0.0.1:{ALONE}/small"), agent)?;
            let ratio = with.requests / without.requests;
            figures.add_with_least("with the access log ÷ without", 0.9, ratio);
            figures.add_with_least("the same by CPU time", 0.9, ratio * without.cpu / with.cpu);
        }
        Ok(())
    }

    fn idle(&self, figures: &mut Figures) -> Result<(), LabError> {
        let mut all = Vec::new();
        for name in PROXIES {
            let (proxy, port) = self.proxy(name)?;
            let connections =
                (0..IDLE).map(|_| get(port, "h0.example")).collect::<Result<Vec<_>, _>>()?;
            sleep(Duration::from_secs(3));
            all.push(proc::memory(proxy.id())?);
            figures.add(
                &format!("{} idle connections: {name}", connections.len()),
                "MiB",
                None,
                all[all.len() - 1],
            );
        }
        figures.add("their memory ÷ the better", "", Some(1.5), all[0] / all[1].min(all[2]));
        Ok(())
    }

    fn key(&self, figures: &mut Figures) -> Result<(), LabError> {
        let (_proxy, port) = self.proxy("vulcand")?;
        self.time_a_key(port, "a key is written, until its route answers", figures)
    }

    fn time_a_key(&self, port: u16, name: &str, figures: &mut Figures) -> Result<(), LabError> {
        let mut times = Vec::new();
        for number in 0..51 {
            let (host, begun) = (format!("new{number}.example"), Instant::now());
            self.add_route("new", &host)?;
            wait::until_exactly("the route", SOON, || get(port, &host))?;
            times.push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        figures.add(name, "ms", Some(20.0), median(&times));
        Ok(())
    }

    /// Kills a server, adds one and changes a route every 100 ms, under load.
    fn changes(&self, figures: &mut Figures) -> Result<(), LabError> {
        let (proxy, port) = self.proxy("vulcand")?;
        let (load, kills) = std::thread::scope(|threads| {
            let load =
                threads.spawn(|| self.load(&proxy, &format!("http://127.0.0.1:{port}/small"), ""));
            let mut kills = 0_u16;
            while !load.is_finished() {
                let port = SERVER + 100 + kills % 100;
                let mut server = self.server(port)?;
                self.add_server(&(1 + kills % 3).to_string(), port)?;
                self.add_route(
                    if kills.is_multiple_of(2) { "0" } else { "1" },
                    &format!("<{kills}>.example"),
                )?;
                sleep(Duration::from_millis(100));
                server.kill();
                kills += 1;
            }
            Ok::<_, LabError>((load.join().expect("it does not panic")?, kills))
        })?;
        (1..=3).try_for_each(|id| self.add_server(&id.to_string(), SERVER))?;
        ["0", "1"].iter().try_for_each(|id| self.add_route(id, &format!("h{id}.example")))?;
        let name =
            format!("failures of {} requests while {kills} servers are killed", load.requests);
        figures.add(&name, "", Some(0.0), load.failures);
        Ok(())
    }

    /// Measures for how long a server without power gets requests, at 20 a second. `HAProxy` has its default checks.
    fn power(&self, figures: &mut Figures) -> Result<(), LabError> {
        let port = DOOMED + 1;
        let config = self.write("checks.cfg", format!(
            "listen b\n mode http\n timeout connect 5s\n timeout client 1m\n timeout server 5s\n option redispatch\n\
             bind 127.0.0.1:{port}\n server a 127.0.0.1:{SERVER} check\n server b 127.0.0.1:{DOOMED} check\n"
        ))?;
        self.add_server("doomed", DOOMED)?;
        for _ in 0..self.options.rounds {
            let text = format!("server {{ listen 127.0.0.1:{DOOMED} backlog=1; return 200; }}");
            let server = self.start(self.nginx(beside(), DOOMED, &text)?, DOOMED)?;
            let (_ours, our_port) = self.proxy("vulcand")?;
            let _peer = self.start(Program::line("haproxy -db -f").arg(&config), port)?;
            (0..4).try_for_each(|_| get(our_port, "h0.example").map(drop))?;
            // A stopped server whose queue is full answers neither requests nor new connections.
            server.signal(Signal::STOP).map_err(LabError::file("stop the server in", self.dir))?;
            let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, DOOMED).into();
            let _queue: Vec<_> = std::iter::from_fn(|| {
                TcpStream::connect_timeout(&address, Duration::from_millis(20)).ok()
            })
            .collect();
            let [ours, peer] = std::thread::scope(|threads| {
                let both = [our_port, port].map(|port| threads.spawn(move || last_wait(port)));
                both.map(|thread| thread.join().expect("it does not panic"))
            });
            figures.add("a server without power gets requests for", "s", Some(3.0), ours);
            figures.add("the same ÷ haproxy", "", None, ours / peer);
        }
        self.add_server("doomed", SERVER)
    }

    /// Compares a balancer with all routes to one that is only asked for, and only has, one. They take turns.
    fn routes(&self, figures: &mut Figures) -> Result<(), LabError> {
        let saved = self.dir.join("one");
        // This one keeps the keys of now: it starts from its saved file, and finds no store.
        let alone = |store: String| {
            let flags = format!(
                "vulcand -etcd http://{store} -interface 127.0.0.1 -port {ALONE} -apiPort {} -stateDir",
                ALONE + 1
            );
            self.start(
                Program::line("taskset -c 0")
                    .arg(testbed::binary())
                    .args(flags.split(' '))
                    .arg(&saved),
                ALONE,
            )
        };
        let mut first = alone(self.store.client.to_string())?;
        first.terminate().map_err(LabError::file("stop", &saved))?;
        first.wait(SOON)?;
        (0..ROUTES).try_for_each(|number| {
            self.add_route(&number.to_string(), &format!("h{number}.example"))
        })?;
        let (proxy, port) = self.proxy("vulcand")?;
        let one = alone("127.0.0.1:1".to_owned())?;
        let rate = |proxy: &RunningProgram, port: u16, count: u32| {
            let script = format!(
                "local all, at = {{}}, 0
                 function init() for i = 1, {ROUTES} do all[i] = wrk.format(nil, nil, {{Host = 'h' .. i * 7919 % {count} .. '.example'}}) end end
                 function request() at = at % {ROUTES} + 1; return all[at] end"
            );
            let load = self.load(proxy, &format!("http://127.0.0.1:{port}/small"), &script)?;
            Ok::<_, LabError>((load.requests - load.failures) / load.cpu)
        };
        for _ in 0..self.options.rounds {
            let share = rate(&proxy, port, ROUTES)? / rate(&one, ALONE, 1)?;
            figures.add_with_least("10,000 routes, each in turn ÷ one, by CPU time", 0.9, share);
        }
        figures.add("memory with them", "MiB", None, proc::memory(proxy.id())?);
        self.time_a_key(port, "a further key, until its route answers", figures)
    }
}

/// Begins a command line that stays off the first core.
fn beside() -> Program {
    let last = std::thread::available_parallelism().map_or(0, |count| count.get() - 1);
    Program::line(&format!("taskset -c {}-{last}", last.min(1)))
}

/// Begins requests for 15 s. Returns the second in which the last one began that had to wait.
fn last_wait(port: u16) -> f64 {
    let first = Instant::now();
    let ask = move || {
        let began = Instant::now();
        let is_late = get(port, "h0.example").is_err() || began.elapsed() > Duration::from_secs(1);
        if is_late { (began - first).as_secs_f64() } else { 0.0 }
    };
    std::thread::scope(|threads| {
        let begin = |_| {
            sleep(Duration::from_millis(50));
            threads.spawn(ask)
        };
        let all: Vec<_> = (0..300).map(begin).collect();
        all.into_iter().map(|thread| thread.join().expect("it does not panic")).fold(0.0, f64::max)
    })
}

/// Asks for the small page, and returns the connection.
fn get(port: u16, host: &str) -> Result<TcpStream, LabError> {
    let ask = || {
        let mut stream =
            TcpStream::connect_timeout(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into(), SOON)?;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(format!("GET /small HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let mut answer = [0; 4096];
        let length = stream.read(&mut answer)?;
        let is_good = answer[..length].starts_with(b"HTTP/1.1 200");
        if is_good { Ok(stream) } else { Err(std::io::Error::other("the status is not 200")) }
    };
    ask().map_err(|source| LabError::Request { target: format!("port {port}"), source })
}
