//! Runs a command or a shell on an SSH server, with the output on the streams of this process.

use std::io;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use russh::{ChannelMsg, ChannelReadHalf};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use crate::shell::ssh::{Connection, SshError};

/// Exit status after the reader of the output has gone: that of a program that SIGPIPE has ended.
const BROKEN_PIPE: u8 = 141;

/// Input of a command.
pub(crate) enum Input {
    /// None.
    Closed,
    /// Standard input of this process.
    Piped,
    /// The same, through a terminal on the server.
    Terminal {
        /// Value of `TERM`.
        kind: String,
        /// Columns and rows: now, and after each change.
        sizes: BoxStream<'static, (u32, u32)>,
    },
}

impl Connection {
    /// Runs a command line, or a login shell if it is empty. Returns the exit status.
    pub(crate) async fn run(&self, line: &str, mut input: Input) -> Result<u8, SshError> {
        let (reader, writer) = self.handle.channel_open_session().await?.split();
        if self.client.settings.forwards_agent {
            writer.agent_forward(false).await?;
        }
        if let Input::Terminal { kind, sizes } = &mut input {
            let (columns, rows) = sizes.next().await.unwrap_or_default();
            writer.request_pty(false, kind, columns, rows, 0, 0, &[]).await?;
        }
        if line.is_empty() {
            writer.request_shell(true).await?;
        } else {
            writer.exec(true, line).await?;
        }
        // A command may end without reading its input, so errors of these two mean nothing.
        let has_input = !matches!(input, Input::Closed);
        let send = async {
            if has_input {
                writer.data(tokio::io::stdin()).await.ok();
            }
            writer.eof().await.ok();
        };
        let resize = async {
            while let Input::Terminal { sizes, .. } = &mut input
                && let Some((columns, rows)) = sizes.next().await
            {
                writer.window_change(columns, rows, 0, 0).await.ok();
            }
        };
        tokio::select! {
            biased;
            status = receive(reader, tokio::io::stdout(), tokio::io::stderr()) => status,
            ((), (), never) = futures_util::future::join3(send, resize, std::future::pending()) => never,
        }
    }

    /// Runs a command line with streams of the caller. Returns the exit status.
    pub(crate) async fn pipe(
        &self,
        line: &str,
        input: impl AsyncRead + Unpin,
        (output, errors): (impl AsyncWrite + Unpin, impl AsyncWrite + Unpin),
    ) -> Result<u8, SshError> {
        let (reader, writer) = self.handle.channel_open_session().await?.split();
        writer.exec(true, line).await?;

        let send = async {
            writer.data(input).await.ok();
            writer.eof().await.ok();
            std::future::pending().await
        };
        tokio::select! {
            biased;
            status = receive(reader, output, errors) => status,
            never = send => never,
        }
    }
}

async fn receive(
    mut reader: ChannelReadHalf,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> Result<u8, SshError> {
    let mut status = None;
    while let Some(message) = reader.wait().await {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the others are for servers")]
        let written = match message {
            ChannelMsg::Data { data } => write(&mut output, &data).await,
            ChannelMsg::ExtendedData { data, .. } => write(&mut errors, &data).await,
            ChannelMsg::ExitStatus { exit_status } => {
                status = Some(u8::try_from(exit_status).unwrap_or(u8::MAX));
                continue;
            }
            ChannelMsg::Failure | ChannelMsg::Close => break,
            _ => continue,
        };
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(BROKEN_PIPE),
            written => written.map_err(SshError::Output)?,
        }
    }
    status.ok_or(SshError::NoStatus)
}

async fn write(mut stream: impl AsyncWrite + Unpin, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}
