//! Runs a command in a container, as `docker exec` does.

use std::time::Duration;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::docker::{Docker, DockerError};
use crate::http::client::Request;

/// Bytes that are kept of the end of a command's error output.
const ERRORS_BYTES_MAX: usize = 4 << 10;
/// Length of the header before each piece of output. Its last four bytes are the length of that piece.
const HEADER_BYTES: usize = 8;
/// Interval between two looks at a command that has closed its output.
const EXIT_INTERVAL: Duration = Duration::from_millis(20);

/// Result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    pub code: i32,
    /// End of its error output, or Docker's reason for not starting it.
    pub errors: Vec<u8>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Created {
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ExecState {
    running: bool,
    exit_code: Option<i32>,
    #[serde(default)]
    pid: i32,
}

fn post(target: String, body: &Value) -> Request {
    Request::new(Method::POST, target).with_body("application/json", body.to_string())
}

impl Docker {
    /// Prepares a command, and returns its id.
    pub async fn create_exec(
        &self,
        container: &str,
        words: &[String],
    ) -> Result<String, DockerError> {
        let creation = json!({"Cmd": words, "AttachStderr": true});
        let created = self.call(post(format!("/containers/{container}/exec"), &creation)).await?;
        Ok(serde_json::from_slice::<Created>(&created)?.id)
    }

    /// Starts a command, and waits for its end. The caller sets the timeout, after which the command still runs.
    pub async fn run_exec(&self, id: &str) -> Result<Ended, DockerError> {
        let mut stream = self.open(post(format!("/exec/{id}/start"), &json!({}))).await?;
        let mut output = Output::default();
        while let Some(chunk) = stream.chunk().await? {
            output.add(&chunk);
        }

        loop {
            let state = self.get(&format!("/exec/{id}/json")).await?;
            if let ExecState { running: false, exit_code: Some(code), .. } = state {
                return Ok(Ended { code, errors: output.text });
            }
            tokio::time::sleep(EXIT_INTERVAL).await;
        }
    }

    /// Returns the id on this machine of the process of a command, while that runs.
    pub async fn process_of_exec(&self, id: &str) -> Result<Option<i32>, DockerError> {
        let ExecState { running, pid, .. } = self.get(&format!("/exec/{id}/json")).await?;
        Ok((running && pid > 1).then_some(pid))
    }
}

/// Takes the headers out of Docker's multiplexed stream, and keeps its end.
#[derive(Default)]
struct Output {
    header: Vec<u8>,
    /// Bytes that the present piece still lacks.
    left: u32,
    text: Vec<u8>,
}

impl Output {
    fn add(&mut self, chunk: &[u8]) {
        for &byte in chunk {
            if self.left > 0 {
                self.left -= 1;
                self.text.push(byte);
                continue;
            }

            self.header.push(byte);
            if let Ok([_, _, _, _, length @ ..]) = <[u8; HEADER_BYTES]>::try_from(&*self.header) {
                self.left = u32::from_be_bytes(length);
                self.header.clear();
            }
        }
        self.text.drain(..self.text.len().saturating_sub(ERRORS_BYTES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn output_is_the_same_however_it_arrives(
            pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..2_000), 0..5),
            chunk_bytes in 1..3_000_usize,
        ) {
            let frame = |piece: &Vec<u8>| {
                [&[2, 0, 0, 0], &u32::try_from(piece.len()).unwrap().to_be_bytes(), &piece[..]].concat()
            };
            let stream: Vec<_> = pieces.iter().flat_map(frame).collect();
            let mut output = Output::default();
            stream.chunks(chunk_bytes).for_each(|chunk| output.add(chunk));

            let whole = pieces.concat();
            prop_assert_eq!(&output.text[..], &whole[whole.len().saturating_sub(ERRORS_BYTES_MAX)..]);
        }
    }
}
