//! `why SERVICE --to TARGET`: says whether a service reaches another one or an address, and what would let it.

use crate::session::{CommandResult, Session};
use base::exit::Exit;
use fleet_api::wire::isolation::{WEB_PORTS, docker_network, reachable_ports};
use fleet_api::wire::names::short_name;
use fleet_api::wire::service::{MachinePort, machine_ports};
use fleet_api::wire::stack::STACK_KEY;
use fleet_api::wire::{ServiceOptions, UnitFile};
use rpc::wire::firewall::is_open_to_all;
use stacks::state::options_of;

const DOMAIN: &str = ".service.cluster";

/// Place of a service's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attachment {
    Isolated,
    /// They are on flannel's network, with all others that are not isolated.
    Shared,
    Machine,
    Nowhere,
}

/// Deployed service.
#[derive(Debug)]
struct End {
    /// `SERVICE.STACK`.
    name: String,
    stack: Option<String>,
    attachment: Attachment,
    /// Its `published` has only the ports that are open beyond its machine; for a stranger, those that are open to all.
    options: ServiceOptions,
    /// Stacks in which it looks for a short name, in order.
    searched: Vec<String>,
}

/// Other end of a connection.
#[derive(Debug)]
enum Target {
    Service(Box<End>),
    /// The internet or the LAN.
    Outside,
    /// A port of the machines, and `true` if a service publishes it.
    Machine(MachinePort, bool),
}

/// Reason why a connection works; or why it does not, with the remedy.
type Answer = Result<String, (String, String)>;

impl End {
    fn of(unit: &str, file: &UnitFile) -> Self {
        let mut options = options_of(unit, file);
        options.published = reachable_ports(&options.published, file);
        let runs_docker =
            file.values("Service", "ExecStart").any(|line| line.contains("docker run"));
        let attachment = match docker_network(file) {
            _ if options.membership.is_isolated() => Attachment::Isolated,
            Some("none") => Attachment::Nowhere,
            network if network == Some("host") || !runs_docker => Attachment::Machine,
            Some(_) | None => Attachment::Shared,
        };

        let domains: Vec<_> =
            file.run_line().map_or_default(|run| run.values(&["--dns-search"]).collect());
        let searched = domains
            .iter()
            .filter_map(|domain| Some(domain.strip_suffix(DOMAIN)?.to_owned()))
            .collect();

        let stack = file.values("Unit", STACK_KEY).next().map(str::to_owned);
        Self { name: short_name(unit).to_owned(), stack, attachment, options, searched }
    }

    /// Returns its name in its Compose file.
    fn key(&self) -> &str {
        let end = self.stack.as_ref().map_or_default(|stack| format!(".{stack}"));
        self.name.trim_suffix(&end)
    }

    /// Returns `true` if it is on the network that its stack calls `key`.
    fn is_on(&self, key: &str) -> bool {
        let name = format!("{}_{key}", self.stack.as_deref().unwrap_or_default());
        self.options.membership.networks.contains(&name)
    }

    /// Returns the lines of a further Compose file that add a network. They merge with any others.
    fn joining(&self, network: &str, definition: &str) -> String {
        let (key, kept) = (self.key(), if self.is_on("default") { "default, " } else { "" });
        format!(
            "  services: {{{key}: {{networks: [{kept}{network}]}}}}\n  networks: {{{network}: {{{definition}}}}}"
        )
    }

    fn networks(&self) -> String {
        listed(&self.options.membership.networks)
    }
}

fn listed<T: std::fmt::Display>(all: impl IntoIterator<Item = T>) -> String {
    all.into_iter().map(|one| one.to_string()).collect::<Vec<_>>().join(", ")
}

fn judge(from: &End, to: &Target) -> Answer {
    let (name, own) = (&from.name, &from.options.membership);
    let closed = || {
        let remedy = format!("give `{}` a further network that is not `internal`", from.key());
        Err((format!("all its networks are internal: {}", from.networks()), remedy))
    };

    match (from.attachment, to) {
        (Attachment::Nowhere, _) => {
            Err((format!("{name} has no network"), "remove its `network_mode`".into()))
        }
        (_, Target::Service(to)) => between(from, to),
        (Attachment::Shared | Attachment::Machine, _) => Ok(format!("{name} is not isolated")),
        (_, Target::Outside) if own.has_way_out() => {
            Ok("it has a network that is not internal".into())
        }
        (_, Target::Outside) => closed(),
        (_, Target::Machine(port, _)) if own.machine_ports.contains(port) => {
            Ok("its `MachinePorts` has that port".into())
        }
        (_, Target::Machine(port, is_published)) => {
            let is_public = *is_published || (!port.is_udp && WEB_PORTS.contains(&port.number));
            match (is_public, own.has_way_out()) {
                (true, true) => Ok("that port is published".into()),
                (true, false) => closed(),
                (false, _) => Err((
                    "it reaches only those ports of a machine that are published, and open to everybody".into(),
                    format!("give `{}` the key `x-service: {{MachinePorts: {port}}}`", from.key()),
                )),
            }
        }
    }
}

fn between(from: &End, to: &End) -> Answer {
    let unisolated = |end: &End| {
        let remedy = match &end.stack {
            Some(stack) => format!(
                "isolate {stack} by `corebox deploy --isolate`, and give both services a network with one `name`"
            ),
            None => format!("give {} `Networks=` with a network of the other", end.name),
        };
        Err((format!("{} is not isolated, and the other one is", end.name), remedy))
    };

    match (from.attachment, to.attachment) {
        (_, Attachment::Nowhere) => {
            Err((format!("{} has no network", to.name), "remove its `network_mode`".into()))
        }
        (Attachment::Isolated, Attachment::Isolated) => isolated_pair(from, to),
        (Attachment::Isolated, Attachment::Shared) => unisolated(to),
        (Attachment::Shared, Attachment::Isolated) => unisolated(from),
        (Attachment::Isolated, Attachment::Machine) => Err((
            format!("{} is on the network of its machine, where only some ports are open", to.name),
            format!("ask for its port, as `--to {}:PORT`", to.name),
        )),
        (Attachment::Machine, Attachment::Isolated) => Err((
            format!(
                "{} counts as its machine, so it connects only while an instance runs there too, or at the port of a route",
                from.name
            ),
            format!("remove `network_mode` from `{}`, or use a published port", from.key()),
        )),
        (Attachment::Shared | Attachment::Machine | Attachment::Nowhere, _) => {
            Ok("neither is isolated".into())
        }
    }
}

fn isolated_pair(from: &End, to: &End) -> Answer {
    let mut shared = from.options.membership.networks.intersection(&to.options.membership.networks);
    if let Some(network) = shared.next() {
        return Ok(format!(
            "both are on the network {network}; its name is {}.service.cluster",
            to.name
        ));
    }

    let remedy = if let Some(end) = [from, to].into_iter().find(|end| end.is_on("bridge")) {
        format!("remove `network_mode` from `{}`", end.key())
    } else if from.stack.is_none() || to.stack.is_none() {
        "give the unit that is in no stack a network of the other one, in `Networks=`".to_owned()
    } else if from.stack == to.stack {
        let default = if from.is_on("default") { ", and list `default` there too" } else { "" };
        format!("add a network of `{}` to the `networks` of `{}`{default}", to.key(), from.key())
    } else {
        let link = format!("{}-{}", from.name, to.name).replace('.', "-");
        format!(
            "deploy each stack with a further file, or merge these lines into its own. First that of {}:\n{}\nThen that of {}:\n{}",
            to.name,
            to.joining(&link, &format!("name: {link}, internal: true")),
            from.name,
            from.joining(&link, "external: true")
        )
    };
    Err((
        format!(
            "they share no network: the first is on {}, and the second on {}",
            from.networks(),
            to.networks()
        ),
        remedy,
    ))
}

impl Session {
    /// Fails if the connection is blocked.
    pub(crate) async fn why_blocked(&mut self, unit: &str, typed: &str) -> CommandResult {
        let from = End::of(unit, &self.stored_file(unit).await?);
        let to = self.other_end(typed, &from).await?;
        let (name, other) = match &to {
            Target::Service(to) => (&from.name, &*to.name),
            Target::Outside => (&from.name, "the internet and the LAN"),
            Target::Machine(..) => (&from.name, typed),
        };

        match judge(&from, &to) {
            Ok(why) => self.output.line(format_args!("{name} reaches {other}: {why}")),
            Err((why, remedy)) => {
                self.output.line(format_args!("{name} does not reach {other}: {why}"));
                if let Target::Service(to) = &to
                    && !to.options.published.is_empty()
                    && from.options.membership.has_way_out()
                {
                    let ports = listed(to.options.published.iter().take(5));
                    self.output.line(format_args!(
                        "It reaches its published ports at the address of its machine: {ports}"
                    ));
                }
                if let Target::Service(to) = &to
                    && to.options.is_routed()
                    && from.options.membership.has_way_out()
                {
                    let own = &from.options.membership;
                    let client = if own.is_stranger { "an external client" } else { "its machine" };
                    let route = &to.options.frontend.route;
                    self.output.line(format_args!(
                        "It reaches its route at the balancers, as {client}: {route}"
                    ));
                }
                self.output.line(format_args!("hint: {remedy}"));
                return Err(Exit::Failure);
            }
        }
        Ok(())
    }

    /// Finds a service as the name server does for the source, or else a port of the machines.
    async fn other_end(&mut self, typed: &str, from: &End) -> CommandResult<Target> {
        if ["internet", "lan"].contains(&&*typed.to_lowercase()) {
            return Ok(Target::Outside);
        }
        let (host, port) = typed.split_once(':').unwrap_or((typed, ""));
        let (host, port) = (
            host.trim_end_matches(DOMAIN).to_lowercase(),
            machine_ports(port).and_then(|mut all| all.next()),
        );

        let open = if from.options.membership.is_stranger {
            self.told(self.cluster().openings().await)?
        } else {
            None
        };
        let mut all = Vec::new();
        for service in self.services().await? {
            let mut end = End::of(&service.name, &self.stored_file(&service.name).await?);
            end.options.published.retain(|port| is_open_to_all((*port).into(), open.as_deref()));
            all.push((end, service));
        }
        let names = from
            .searched
            .iter()
            .map(|stack| format!("{host}.{stack}"))
            .chain([short_name(&host).to_owned()]);
        let has = |end: &End, name: &String| end.name == *name || end.options.names.contains(name);
        if let Some(at) = { names }.find_map(|name| all.iter().position(|(end, _)| has(end, &name)))
        {
            let (end, _) = all.swap_remove(at);
            let own = end.options.port.map(|number| MachinePort { number, is_udp: false });
            return Ok(match port.or(own).filter(|_| end.attachment == Attachment::Machine) {
                Some(port) => Target::Machine(port, end.options.published.contains(&port)),
                None => Target::Service(Box::new(end)),
            });
        }

        let machines = self.machines().await?;
        let machine = machines.iter().find(|it| [&it.primary_ip, &it.hostname].contains(&&host));
        let Some((machine, port)) = machine.zip(port) else {
            return Err(self.refuse(format_args!(
                "{typed} is neither a service nor a port of a machine\n\
                 hint: name a service, MACHINE:PORT, `internet` or `lan`; `corebox ps --all` lists the services"
            )));
        };
        let mut there = all
            .iter()
            .filter(|(_, it)| it.instances.iter().any(|one| one.machine_id == machine.id));
        Ok(Target::Machine(port, there.any(|(end, _)| end.options.published.contains(&port))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::isolation::DOCKER_NETWORK;

    fn end(name: &str, network: &str, lines: &str) -> End {
        let (_, stack) = name.split_once('.').unwrap();
        let text = format!(
            "[Unit]\nX-Stack={stack}\n[Service]\nExecStart=/usr/bin/docker run --network {network} a\n[X-Service]\n{lines}"
        );
        End::of(&format!("{name}@.service"), &UnitFile::parse(&text).unwrap())
    }

    #[test]
    fn each_obstacle_has_its_remedy() {
        let isolated = |name, lines| end(name, DOCKER_NETWORK, lines);
        let service = |end| Target::Service(Box::new(end));
        let port = |number, is_published| {
            Target::Machine(MachinePort { number, is_udp: false }, is_published)
        };
        let web = isolated("web.shop", "Networks=shop_default edge\nMachinePorts=9100");
        let db = || isolated("db.shop", "Networks=shop_back\nInternal=shop_back");

        for (from, to, remedy) in [
            (&web, service(isolated("api.blog", "Networks=edge")), ""),
            (&web, service(db()), "`networks` of `web`, and list `default`"),
            (
                &web,
                service(isolated("db.blog", "Networks=blog_default")),
                "{web: {networks: [default, web-shop-db-blog]}}",
            ),
            (&web, service(end("db.old", "bridge", "")), "isolate old by"),
            (&end("a.old", "bridge", ""), service(db()), "isolate old by"),
            (&end("a.old", "bridge", ""), service(end("b.old", "host", "")), ""),
            (&db(), service(end("b.shop", "host", "")), "--to b.shop:PORT"),
            (&web, Target::Outside, ""),
            (&db(), Target::Outside, "not `internal`"),
            (&web, port(22, false), "MachinePorts: 22"),
            (&web, port(9100, false), ""),
            (&web, port(443, false), ""),
            (&db(), port(5432, true), "not `internal`"),
        ] {
            let found = judge(from, &to).err().unwrap_or_default().1;
            assert!(
                found.contains(remedy) && found.is_empty() == remedy.is_empty(),
                "{to:?}: {found}"
            );
        }
    }
}
