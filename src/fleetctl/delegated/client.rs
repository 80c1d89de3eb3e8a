//! The client with the role `deploy`: it sends its command to a member, and shows the replies.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::io::{AsyncWriteExt as _, BufReader, split};
use tokio::time::timeout;

use crate::command_line::Operation;
use crate::connect::login;
use crate::delegated::NEEDS_ADMIN;
use crate::delegated::messages::{
    ALIVE_INTERVAL, Action, COMMAND_BYTES_MAX, Command, Input, Reply, Work, line_of,
};
use crate::delegated::parcel::Parcel;
use crate::session::{CommandResult, Session};
use crate::stack::building::Order;
use crate::stack::compose_files::Disk;
use crate::stack::locks::{INTERRUPTED, interrupted};
use crate::stack::{Extent, StackDeploy, origin};
use base::exit::Exit;
use base::net::Io;
use base::tasks::blocking;
use fleet_api::wire::logs::read_line;
use rpc::wire::calls::Topic;
use stacks::boards::BuildBoards;
use stacks::cluster::Vault;

/// Signs of life that a member may miss.
const SILENT_INTERVALS_MAX: u32 = 6;
/// Timeout for sending a command: enough for the longest over an uplink of 1 Mbit/s.
const SEND_TIMEOUT: Duration = Duration::from_mins(5);

impl Session {
    /// Lets a member run an operation. Returns its exit code.
    pub(crate) async fn delegate(&mut self, operation: Operation) -> Exit {
        let ended = async {
            let command = self.command_for(operation).await?;
            let io = self.call_member().await?;
            if let Some(exit) = self.show_replies(io, &command).await {
                return Ok(exit);
            }

            // If the access has ended, this names the cause.
            let io = self.call_member().await?;
            let Some(repeated) = command.repeated() else {
                return Err(
                    self.refuse("hint: `corebox ps` and `corebox history` show what runs now")
                );
            };
            self.output.complain("Asking another member how the deploy goes on");
            self.show_replies(io, &repeated).await.ok_or(Exit::Failure)
        };
        Box::pin(ended).await.unwrap_or_else(|exit| exit)
    }

    async fn call_member(&mut self) -> CommandResult<Box<dyn Io>> {
        let caller = self.vault.as_ref().map(Vault::caller);
        let caller =
            caller.ok_or_else(|| self.refuse("This context needs the store's endpoints"))?;
        let call = caller.call_any_member(Topic::Stacks).await;
        call.map_err(|why| self.refuse(format_args!("Error calling a member: {why}")))
    }

    /// Returns the exit code of a command; `None` if the member is lost before its end.
    async fn show_replies(&mut self, io: Box<dyn Io>, command: &Command) -> Option<Exit> {
        let ended = self.converse(io, &line_of(command)).await;
        let tell = |why| {
            self.output.complain(format_args!("The connection to the member has ended: {why}"));
        };
        ended.map_err(tell).ok()
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a new operation needs an admin")]
    pub(crate) async fn command_for(&mut self, operation: Operation) -> CommandResult<Command> {
        let work = match operation {
            Operation::DeployStack(deploy) => Some(self.pack(*deploy).await?),
            Operation::OnSubject(subject, verb) => {
                Action::of(verb).map(|it| Work::OnSubject(subject, Box::new(it)))
            }
            _ => None,
        };
        let work = work.ok_or_else(|| self.refuse(NEEDS_ADMIN))?;

        let command = self.command_of(work);
        if line_of(&command).len() > COMMAND_BYTES_MAX {
            return Err(self.refuse("Error deploying: the files of a stack have at most 24 MiB"));
        }
        Ok(command)
    }

    fn command_of(&self, work: Work) -> Command {
        Command {
            work,
            login: login(),
            directory: self.directory.to_string_lossy().into_owned(),
            columns: self.output.columns(),
            can_ask: self.output.keyboard().is_some(),
        }
    }

    /// Asks a member for the boards for the builds of a stack.
    async fn build_boards(&mut self, stack: &str) -> CommandResult<BuildBoards> {
        let command = line_of(&self.command_of(Work::BuildBoards(stack.to_owned())));
        let mut io = BufReader::new(self.call_member().await?);

        let exchange = async {
            io.write_all(command.as_bytes()).await?;
            io.flush().await?;
            while let Some(line) = read_line(&mut io).await? {
                match serde_json::from_slice(&line)? {
                    Reply::Out(text) => return Ok(Some(serde_json::from_str(&text)?)),
                    Reply::Err(text) => self.output.prompt(text),
                    Reply::Exit(_) => return Ok(None),
                    Reply::Alive | Reply::Question => {}
                }
            }
            Err(io::Error::from(io::ErrorKind::UnexpectedEof))
        };
        let answer = timeout(ALIVE_INTERVAL * SILENT_INTERVALS_MAX, exchange).await;
        let answer = answer.unwrap_or_else(|silence| Err(silence.into()));
        answer
            .map_err(|why| self.refuse(format_args!("Error asking a member: {why}")))?
            .ok_or(Exit::Failure)
    }

    async fn pack(&mut self, deploy: StackDeploy) -> CommandResult<Work> {
        let (mut parcel, mut stack) = Parcel::of(&deploy.request, &Disk);
        if stack.name.is_empty() {
            self.tell(&stack.notes)?;
        }
        if deploy.extent == Extent::PlanOnly {
            stack.builds.clear();
        }

        let boards = if stack.builds.is_empty() {
            BuildBoards::default()
        } else {
            self.build_boards(&stack.name).await?
        };
        let orders = stack.builds.iter().map(|(key, build)| Order { key, build, deployed: None });
        let pulls = deploy.request.stamp.is_some();
        for (key, name) in self.build(orders.collect(), &boards, pulls).await? {
            parcel.add_image(key.clone(), &stack.builds[&key], &name);
        }
        parcel.origin = origin::of(&deploy.request).await;
        Ok(Work::deploy(deploy, parcel))
    }

    async fn converse(&mut self, io: Box<dyn Io>, command: &str) -> io::Result<Exit> {
        let (reader, mut writer) = split(io);
        let mut send = async |line: &str| {
            timeout(SEND_TIMEOUT, writer.write_all(line.as_bytes())).await??;
            timeout(SEND_TIMEOUT, writer.flush()).await?
        };
        // A member that refuses the command says why, and reads no more.
        send(command).await.ok();

        let next = async |mut reader: BufReader<_>| {
            let line = timeout(ALIVE_INTERVAL * SILENT_INTERVALS_MAX, read_line(&mut reader)).await;
            Some((line.unwrap_or_else(|silence| Err(silence.into())).transpose()?, reader))
        };
        let (mut lines, mut signal) =
            (pin!(stream::unfold(BufReader::new(reader), next)), pin!(interrupted().fuse()));
        let mut answer = None;
        let mut end = Err(io::Error::other("the command has not finished"));

        while !self.output.has_failed() {
            let line = tokio::select! {
                biased;
                () = &mut signal => {
                    send(&line_of(&Input::Interrupt)).await.ok();
                    end = Ok(INTERRUPTED);
                    continue;
                }
                Some(typed) = async { Some(answer.as_mut()?.await) } => {
                    answer = None;
                    send(&line_of(&Input::Answer(typed))).await?;
                    continue;
                }
                line = lines.next() => line,
            };
            let line = match line {
                Some(Err(_)) if end.is_ok() => return end,
                Some(line) => line?,
                None => return end,
            };

            match serde_json::from_slice(&line)? {
                Reply::Out(text) => self.output.text(text),
                Reply::Err(text) => self.output.prompt(text),
                Reply::Question => {
                    answer = self.output.keyboard().map(|read| Box::pin(blocking(move || read())));
                }
                Reply::Alive => {}
                Reply::Exit(code) if code == INTERRUPTED.code() && end.is_err() => {
                    return Err(io::Error::other("its daemon stops"));
                }
                Reply::Exit(code) => return Ok(Exit::Code(code)),
            }
        }
        Ok(Exit::Ok)
    }
}
