//! The machines of a cluster with their standing, and the revocation of a client.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use crate::error::{CommandError, Result, invalid};
use crate::store::Store;
use base::net::tls::Role;
use rpc::document;
use rpc::keys::{Keys as _, Write, leaves};
use rpc::wire::keys_v2::Code;
use rpc::wire::prefixes::{FLEET, NETWORK, REBOOT_LOCK, SERVICES};
use rpc::wire::semaphore::Semaphore;
use rpc::wire::trust::{
    CLIENTS, Call, Client, GRANTS, Grant, NODE_ANSWERS, NODE_REQUESTS, REPORTS, Report, Rotation,
    is_machine_id,
};

/// Proof by which a machine belongs to the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Standing {
    /// It has `tls-secret`.
    #[default]
    Secret,
    /// It has joined by a token.
    Worker,
    Revoked,
}

#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Machine {
    pub(crate) id: String,
    pub(crate) hostname: String,
    pub(crate) address: String,
    pub(crate) standing: Standing,
    /// `true` if fleet has it.
    pub(crate) is_present: bool,
    /// Id of its token.
    pub(crate) token: String,
    pub(crate) rotation: Option<Rotation>,
}

impl Machine {
    /// Returns its hostname and the beginning of its id.
    pub(crate) fn label(&self) -> String {
        let name =
            if base::host::is_named(&self.hostname) { &self.hostname } else { &self.address };
        format!("{name} ({})", self.id.get(..8).unwrap_or(&self.id))
    }
}

/// Machines write these texts about themselves.
pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(char::is_ascii_graphic).take(64).collect()
}

/// Returns all machines that fleet has, that have reported, or that have joined.
pub(crate) async fn list(store: &Store) -> Result<Vec<Machine>> {
    let mut all = BTreeMap::<String, Machine>::new();
    let first = |addresses: &std::collections::BTreeSet<std::net::IpAddr>| {
        addresses.first().map(ToString::to_string).unwrap_or_default()
    };
    for (id, report) in store.list::<Report>(REPORTS).await? {
        let standing = if report.has_secret { Standing::Secret } else { Standing::Worker };
        let (hostname, address) = (printable(&report.hostname), first(&report.addresses));
        all.insert(
            id,
            Machine {
                hostname,
                address,
                standing,
                rotation: report.rotation,
                ..Machine::default()
            },
        );
    }
    for (id, client) in
        store.list::<Client>(CLIENTS).await?.into_iter().filter(|(id, _)| is_machine_id(id))
    {
        let machine = all.entry(id).or_default();
        machine.standing = if client.keys.contains_key(&Role::Worker) {
            Standing::Worker
        } else {
            Standing::Revoked
        };
        if !client.hostname.is_empty() {
            machine.hostname = printable(&client.hostname);
        }
        (machine.address, machine.token) = (first(&client.addresses), printable(&client.token));
    }
    for (path, value) in documents(store, &format!("{FLEET}/machines")).await? {
        if let [.., id, "object"] = path.split('/').collect::<Vec<_>>()[..]
            && value["ID"] == id
        {
            let machine = all.entry(id.to_owned()).or_default();
            machine.is_present = true;
            machine.address = printable(value["PublicIP"].as_str().unwrap_or_default());
        }
    }
    Ok(all.into_iter().map(|(id, machine)| Machine { id: printable(&id), ..machine }).collect())
}

/// Returns the only machine with this hostname, or whose id begins so.
pub(crate) fn find(all: Vec<Machine>, typed: &str) -> Result<Machine> {
    let is_named = |machine: &Machine| {
        !typed.is_empty() && (machine.id.starts_with(typed) || machine.hostname == typed)
    };
    let mut found: Vec<_> = all.into_iter().filter(is_named).collect();
    if found.len() > 1 {
        let ids: Vec<_> = found.iter().map(|machine| machine.id.as_str()).collect();
        return invalid(format!("`{typed}` stands for several machines: {}", ids.join(", ")));
    }
    found.pop().ok_or_else(|| CommandError::Unknown { kind: "machine", name: typed.to_owned() })
}

/// Returns all JSON values below a directory, by path.
async fn documents(store: &Store, folder: &str) -> Result<Vec<(String, Value)>> {
    let found = match store.keys.list(folder).await {
        Err(failure) if failure.is(Code::KeyNotFound) => None,
        read => read?.event.node,
    };
    let all = found.iter().flat_map(leaves);
    Ok(all
        .filter_map(|(path, text)| Some((path.to_owned(), serde_json::from_str(text).ok()?)))
        .collect())
}

/// Revokes all certificates of a name. Returns a warning for each member that has not confirmed it.
pub(crate) async fn revoke_client(store: &Store, name: &str) -> Result<Vec<String>> {
    let revoke = |client: &mut Client| {
        // A name without a record gets one.
        *client = Client {
            keys: BTreeMap::new(),
            renewed: None,
            since: client.since.max(1),
            ..client.clone()
        };
    };
    store.change(&format!("{CLIENTS}/{name}"), revoke).await?;
    let each = store.each_member(Call::Sync).await?.into_iter();
    let warning = |name, why| format!("the member {name} applies it when it has caught up: {why}");
    Ok(each.filter_map(|(member, answer)| Some(warning(member.name, answer.err()?))).collect())
}

/// Returns what fleet has given to a machine.
pub(crate) async fn grant(store: &Store, id: &str) -> Result<Grant> {
    Ok(store.read(&format!("{FLEET}/{GRANTS}/{id}")).await?.0)
}

/// Returns the names of the data that fleet keeps on a machine.
pub(crate) async fn data(store: &Store, id: &str) -> Result<Vec<String>> {
    let homes = store.list::<Value>(&format!("{FLEET}/data")).await?.into_iter();
    let own = homes.filter(|(_, home)| home["machineID"] == id);
    Ok(own.map(|(key, _)| key.replace(':', "/")).collect())
}

/// Removes all that a revoked machine has left, so that its units move and no packet or request goes to it.
pub(crate) async fn forget(store: &Store, id: &str) -> Result<()> {
    let mut paths =
        ["machines", "rooms", GRANTS].map(|folder| format!("{FLEET}/{folder}/{id}")).to_vec();
    paths.extend([format!("{REPORTS}/{id}"), format!("{FLEET}/_facts/machine-{id}")]);
    for (folder, field) in
        [(SERVICES.to_owned(), "machine"), (format!("{NETWORK}/subnets"), "MachineID")]
    {
        let own =
            documents(store, &folder).await?.into_iter().filter(|(_, value)| value[field] == id);
        paths.extend(own.map(|(path, _)| path));
    }
    for (path, _) in documents(store, REBOOT_LOCK).await? {
        if path.ends_with("/semaphore") {
            store.change(&path, |semaphore| free_slot(semaphore, id)).await?;
        } else if path.ends_with(&format!("/holders/{id}")) {
            paths.push(path);
        }
    }
    if document::read(&store.keys, &format!("{NODE_ANSWERS}/{id}")).await?.is_some() {
        // A member's agent answers this by deleting the Node.
        store.keys.put(&format!("{NODE_REQUESTS}/{id}"), Write::set("{}")).await?;
    }
    for path in paths {
        document::remove(&store.keys, &path).await?;
    }
    Ok(())
}

/// Leaves a document alone if it is no semaphore, or if the machine has no slot in it.
fn free_slot(document: &mut Value, id: &str) {
    if let Ok(mut semaphore) = serde_json::from_value::<Semaphore>(document.clone())
        && semaphore.unlock(id).is_ok()
    {
        *document = json!(semaphore);
    }
}
