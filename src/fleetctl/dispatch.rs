//! Leads each operation to the code that carries it out.

use crate::command_line::Operation;
use crate::session::Session;
use base::exit::Exit;

impl Session {
    /// Runs the operation and returns the exit code.
    pub(crate) async fn run(&mut self, operation: Operation) -> Exit {
        let done = match operation {
            Operation::ListMachines(columns, options) => {
                self.list_machines(&columns, options).await
            }
            Operation::ListUnits(columns, options) => self.list_units(columns, options).await,
            Operation::ListUnitFiles(columns, options) => {
                self.list_unit_files(&columns, options).await
            }
            Operation::Cat { units } => self.cat(&units).await,
            Operation::Status { units } => self.status(&units).await,
            Operation::Journal { units, options } => self.journal(&units, &options).await,
            Operation::Why { units, options } => self.why_of_any(&units, &options).await,
            Operation::Ssh { target, line, forwards_agent } => {
                self.ssh(&target, &line, forwards_agent).await
            }
            Operation::PlanRebalance => self.plan_rebalance().await,
            Operation::Rebalance { wait_limit } => self.rebalance(wait_limit).await,
            Operation::Drain { machine, keeps_mark, moves_data: false } => {
                self.drain(machine.as_deref(), keeps_mark).await
            }
            Operation::Drain { machine, keeps_mark, moves_data: true } => {
                Box::pin(self.drain_with_data(machine.as_deref(), keeps_mark)).await
            }
            Operation::Backups(verb) => Box::pin(self.on_backups(verb)).await,
            Operation::Deploy { file, hold, consent, wait_limit } => {
                self.deploy(&file, hold, consent, wait_limit).await
            }
            Operation::ChangeService { name, change, wait_limit } => {
                Box::pin(self.on_service(&name, change, wait_limit)).await
            }
            Operation::Rollback(name, rollback) => {
                Box::pin(self.on_rollback(&name, rollback)).await
            }
            Operation::Env(stack, verb) => Box::pin(self.on_env(&stack, verb)).await,
            Operation::DeployStack(deploy) => Box::pin(self.deploy_stack(*deploy)).await,
            Operation::DestroyStack(request) => self.destroy_stack(&request).await,
            Operation::BuildBoards(stack) => self.show_build_boards(&stack).await,
            Operation::Data(verb) => self.on_data(verb).await,
            Operation::Exec { name, words, tty } => self.exec(&name, &words, tty).await,
            Operation::OnSubject(subject, verb) => Box::pin(self.on_subject(subject, verb)).await,
            Operation::History(name, format) => self.history(&name, format).await,
            Operation::ListServices(format) => self.list_services(format).await,
            Operation::Undrain { machine } => self.undrain(machine.as_deref()).await,
            Operation::Raise { units, .. }
            | Operation::Lower { units, .. }
            | Operation::Restart { units, .. }
            | Operation::Destroy { units, .. }
                if units.is_empty() =>
            {
                self.output.complain("No units given");
                Ok(())
            }
            Operation::Raise { units, to, replace, wait_limit } => {
                self.raise(&units, to, replace, wait_limit).await
            }
            Operation::Lower { units, to, wait_limit } => self.lower(&units, to, wait_limit).await,
            Operation::Restart { units, wait_limit } => self.restart(&units, wait_limit).await,
            Operation::Destroy { units, wait_limit } => self.destroy(&units, wait_limit).await,
        };
        done.err().unwrap_or(Exit::Ok)
    }
}
