//! The machines of a cluster with their standing, and the revocation of a client.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use crate::error::{CommandError, Result, invalid};
use crate::store::Store;
use fleet_api::wire::data::{Home, name_of};
use rpc::document;
use rpc::keys::{Keys as _, Write, leaves};
use rpc::wire::keys_v2::Code;
use rpc::wire::machines::called;
use rpc::wire::prefixes::{FLEET, NETWORK, REBOOT_LOCK, SERVICES};
use rpc::wire::report::{MachineState, Report};
use rpc::wire::semaphore::Semaphore;
use rpc::wire::settings::RETIRED;
use rpc::wire::trust::{
    CLIENTS, Call, Client, GRANTS, Grant, NODE_ANSWERS, NODE_REQUESTS, REPORTS, Rotation,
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
    /// Id of its member of the store, as it has reported it.
    #[serde(skip)]
    pub(crate) member: String,
    #[serde(skip)]
    pub(crate) state: Option<MachineState>,
    /// `true` if that is from an earlier boot: its trust agent has not reached the store since.
    #[serde(skip)]
    pub(crate) has_stale_report: bool,
    #[serde(skip)]
    pub(crate) is_retired: bool,
}

impl Machine {
    /// Returns its hostname, or else its address.
    pub(crate) fn name(&self) -> String {
        if base::host::is_named(&self.hostname) { &self.hostname } else { &self.address }.clone()
    }

    /// Returns its name and the beginning of its id.
    pub(crate) fn label(&self) -> String {
        if self.id.is_empty() { self.name() } else { format!("{} ({:.8})", self.name(), self.id) }
    }
}

/// Machines write these texts about themselves.
pub(crate) fn printable(text: &str) -> String {
    text.chars().filter(char::is_ascii_graphic).take(64).collect()
}

/// Returns all machines that fleet has, that have reported, or that have joined. A restore brings the report of a retired
/// one back, so that alone does not count.
pub(crate) async fn list(store: &Store) -> Result<Vec<Machine>> {
    let mut all = list_with_retired(store).await?;
    all.retain(|machine| machine.is_present || !machine.is_retired);
    Ok(all)
}

/// Returns the test for a running machine among these. Without fleet nobody knows which run, so all count.
pub(crate) fn is_running(all: &[Machine]) -> impl Fn(&Machine) -> bool + use<> {
    let has_fleet = all.iter().any(|machine| machine.is_present);
    move |machine| machine.is_present || !has_fleet
}

pub(crate) async fn list_with_retired(store: &Store) -> Result<Vec<Machine>> {
    let mut all = BTreeMap::<String, Machine>::new();
    let first = |addresses: &std::collections::BTreeSet<std::net::IpAddr>| {
        addresses.first().map_or_default(ToString::to_string)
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
                member: report.member,
                state: report.state,
                ..Machine::default()
            },
        );
    }
    for (id, client) in
        store.list::<Client>(CLIENTS).await?.into_iter().filter(|(id, _)| is_machine_id(id))
    {
        let machine = all.entry(id).or_default();
        machine.standing =
            if client.keys.is_empty() { Standing::Revoked } else { Standing::Worker };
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
    for (id, room) in document::all_parsed::<Value>(&store.keys, &format!("{FLEET}/rooms")).await? {
        if let Some((machine, boot)) = all.get_mut(&id).zip(room["Vitals"]["bootId"].as_str()) {
            machine.has_stale_report = machine.state.as_ref().is_some_and(|it| it.boot_id != boot);
        }
    }

    let settings = store.settings().await?;
    let finished = |(id, machine): (String, Machine)| {
        let is_retired = settings.item(&RETIRED, &id).is_some();
        Machine { id: printable(&id), is_retired, ..machine }
    };
    Ok(all.into_iter().map(finished).collect())
}

/// Returns the only machine with this hostname or address, or whose id begins so. Revoked and retired ones come last,
/// since their names are used again.
pub(crate) fn find(all: &[Machine], typed: &str) -> Result<Machine> {
    let is_named = |machine: &Machine| machine.hostname == typed || machine.address == typed;
    let mut found = called(all, typed, |machine| &machine.id, is_named);

    let stays = |machine: &&Machine| machine.standing != Standing::Revoked && !machine.is_retired;
    if found.iter().any(stays) {
        found.retain(stays);
    }
    if found.len() > 1 {
        let ids: Vec<_> = found.iter().map(|machine| machine.id.as_str()).collect();
        return invalid(format!("`{typed}` stands for several machines: {}", ids.join(", ")));
    }
    let unknown = || CommandError::Unknown { kind: "machine", name: typed.to_owned() };
    found.pop().cloned().ok_or_else(unknown)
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
    let homes = store.list::<Home>(&format!("{FLEET}/data")).await?.into_iter();
    let own = homes.filter(|(_, home)| home.machine == id);
    Ok(own.map(|(key, _)| name_of(&key)).collect())
}

/// Removes all that a machine has left, so that its units move and no packet or request goes to it.
pub(crate) async fn forget(store: &Store, id: &str) -> Result<()> {
    let mut paths =
        ["machines", "rooms", GRANTS].map(|folder| format!("{FLEET}/{folder}/{id}")).to_vec();
    paths.push(format!("{FLEET}/_facts/machine-{id}"));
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
    for path in paths.into_iter().chain([format!("{REPORTS}/{id}")]) {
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
