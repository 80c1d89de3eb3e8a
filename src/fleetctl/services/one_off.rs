//! `corebox run`: lets the cluster create a container, and starts that from the user's terminal.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::session::{CommandResult, Session};
use crate::shell::terminal::Tty;
use crate::stack::locks::{INTERRUPTED, interrupted};
use crate::units::remote::succeeded;
use crate::units::waiting::is_down;
use base::clock::{Clock as _, SystemClock};
use base::shell::quoted;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::{Machine, Unit};
use fleet_api::wire::events::printable;
use fleet_api::wire::one_off::{self, OneOff};
use fleet_api::wire::service_api::Service;
use fleet_api::wire::stack::CONTAINER;
use fleet_api::wire::{JobState, UnitName, image};
use stacks::cluster::by_id;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for a machine to start the unit. Its pull of the image comes after that.
const START_TIMEOUT: Duration = Duration::from_secs(45);

impl Session {
    pub(crate) async fn run_once(&mut self, service: &Service, command: &OneOff) -> CommandResult {
        let failure = format!("Error running a command of {}", service.name);
        let file = self.stored_file(&service.name).await?;
        let options =
            command.options(&file, service.images.get(&image::essence(&file).to_string()));
        let options = options.map_err(|why| self.refuse(format_args!("{failure}: {why}")))?;

        let name = UnitName::parse(&service.name)
            .and_then(|own| UnitName::parse(&one_off::name(&own, SystemClock.now().as_secs())));
        let name = name.map_err(|why| self.refuse(format_args!("{failure}: {why}")))?;
        let unit = Unit {
            name: name.to_string(),
            options,
            desired_state: Some(JobState::Launched),
            ..Unit::default()
        };

        let attach = async {
            self.client.put_unit(&unit).await.map_err(|error| self.failed(&failure, &error))?;
            let machine = self.machine_of_command(&unit.name).await;
            let machine = machine.map_err(|why| self.refuse(format_args!("{failure}: {why}")))?;

            let tty = if command.has_terminal { Tty::On } else { Tty::Off };
            let ended =
                self.shells.attach(&machine, &start_line(&name), tty, &mut self.output).await;
            succeeded(ended.map_err(|error| self.failed("Unable to SSH to remote host", &error))?)
        };
        let result = tokio::select! {
            biased;
            () = interrupted() => Err(INTERRUPTED),
            result = Box::pin(attach) => result,
        };

        if let Err(error) = self.client.destroy(&unit.name).await {
            self.failed(&format!("WARNING: the cluster removes {name} later"), &error);
        }
        result
    }

    /// Waits until a machine has started the unit of a command.
    async fn machine_of_command(&mut self, name: &str) -> Result<Machine, String> {
        let (until, mut why) = (Instant::now() + START_TIMEOUT, String::new());
        while Instant::now() < until {
            sleep(POLL_INTERVAL).await;
            let Ok(mut states) = self.client.states(StateFilter::Unit(name)).await else {
                continue;
            };
            let Some(state) = states.pop() else {
                if let Ok(Some(why)) = self.cluster().obstacle(name).await {
                    return Err(format!("it fits no machine: {why}"));
                }
                continue;
            };

            if state.systemd_active_state == "active" || state.systemd_active_state == "failed" {
                let mut machines = by_id(self.client.machines().await.unwrap_or_default());
                return machines
                    .remove(&state.machine_id)
                    .ok_or_else(|| "its machine is offline".to_owned());
            }
            why = printable(&state.reason);
            if is_down(&state) {
                return Err(why);
            }
        }
        Err(if why.is_empty() {
            "it does not start; a transfer of its data may be running".to_owned()
        } else {
            why
        })
    }
}

/// Returns the command line that waits for the container of a unit, and runs it. Docker's own failures have the code 125.
/// For a missing program, `docker start` exits with 1, and only the container has the usual 127.
fn start_line(unit: &UnitName) -> String {
    let (container, unit) = (quoted(&unit.expand(CONTAINER)), quoted(unit.as_str()));
    format!(
        "until sudo docker container inspect {container} > /dev/null 2>&1; do \
           systemctl -q is-active {unit} || {{ sudo journalctl -q -n 5 -o cat _SYSTEMD_UNIT={unit} >&2; exit 125; }}; sleep 0.1; \
         done; trap \"sudo docker kill {container}\" HUP; sudo docker start --attach --interactive {container} || {{ code=$?; \
           own=$(sudo docker inspect -f '{{{{if .State.Error}}}}{{{{.State.ExitCode}}}}{{{{end}}}}' {container} 2> /dev/null); exit ${{own:-$code}}; }}"
    )
}
