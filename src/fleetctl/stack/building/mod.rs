//! Builds the images of a stack on this computer, and gives them to the cluster or to a registry.
//!
//! ```text
//!   builder: docker build ─┬─▶ docker push
//!                          └─▶ docker save ─▶ archive: chunks ─▶ upload: those that a member lacks
//! ```
//! **Not here:** the members' side (the crate `backup`).

mod archive;
mod builder;
mod context;
mod upload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::session::{CommandResult, Session};
use base::board::Board;
use base::exit::chain;
use builder::{BuildError, Built};
use fleet_api::wire::backups::size;
use fleet_api::wire::built::{self, ALGORITHM};
use rpc::calls::Caller;
use rpc::wire::calls::Topic;
use stacks::boards::BuildBoards;
use stacks::cluster::Vault;
use stacks::compose::Build;
use upload::{Tally, Upload, UploadError};

/// Attempts at one member whose connection breaks after it has taken a part of the image.
const ATTEMPTS_MAX: usize = 3;

/// Image that a deploy builds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order<'a> {
    /// Key of its service.
    pub(crate) key: &'a str,
    pub(crate) build: &'a Build,
    /// Digest of the image that the service runs, if the members keep that.
    pub(crate) deployed: Option<&'a str>,
}

impl Order<'_> {
    /// Returns the value of `--platform`. This computer may have another CPU than the cluster.
    fn platform(&self, boards: &BuildBoards) -> String {
        self.build.platform.clone().unwrap_or_else(|| format!("linux/{}", boards.usual(self.key)))
    }
}

/// Returns `true` if one image serves two builds for the same platform. A registry needs each under its own name.
fn is_same(one: &Build, other: &Build) -> bool {
    (&one.arguments, &one.variables) == (&other.arguments, &other.variables)
        && built::is_own(&one.repository)
}

impl Session {
    /// Builds the images, and returns their names by their keys. None is sent before all are built. With `pulls`, the
    /// registries are asked for newer base images.
    pub(crate) async fn build(
        &mut self,
        orders: Vec<Order<'_>>,
        boards: &BuildBoards,
        pulls: bool,
    ) -> CommandResult<BTreeMap<String, String>> {
        let caller = self.vault.as_ref().map(Vault::caller);

        let mut all = Vec::<(Order<'_>, Built<'_>)>::new();
        for order @ Order { key, build, .. } in orders {
            if built::is_own(&build.repository) && caller.is_none() {
                return Err(self.refuse(format_args!(
                    "Error building {key}: only a cluster of `corebox cluster new` keeps images\n\
                     hint: use a context, or push the image to a registry by `--registry HOST/PREFIX`"
                )));
            }
            let platform = order.platform(boards);
            let serves = |other: &Order<'_>| {
                is_same(build, other.build) && other.platform(boards) == platform
            };
            if let Some((_, image)) = all.iter().find(|(other, _)| serves(other)) {
                all.push((order, image.clone()));
                continue;
            }

            self.output.line(format_args!("Building {key}"));
            let image = async {
                let board = Board::of_platform(&platform).unwrap_or_default();
                boards.present.contains(&board).ok_or(BuildError::NoMachine(board))?;
                Built::make(builder::choose().await?, build, &platform, pulls).await
            };
            let image = image
                .await
                .map_err(|error| self.failed(&format!("Error building {key}"), &error))?;
            all.push((order, image));
        }

        let (mut sent, mut names) = (BTreeMap::new(), BTreeMap::new());
        for (order, image) in &all {
            let (key, repository) = (order.key, &order.build.repository);
            let digest = match (
                caller.as_ref().filter(|_| built::is_own(repository)),
                sent.remove(&image.id),
            ) {
                (Some(_), Some(digest)) => digest,
                (Some(caller), None) => self.upload(caller, *order, image).await?,
                (None, _) => {
                    let pushed = image.push().await;
                    pushed.map_err(|error| self.failed(&format!("Error building {key}"), &error))?
                }
            };
            names.insert(key.to_owned(), format!("{repository}@{ALGORITHM}{digest}"));
            sent.insert(&image.id, digest);
        }
        Ok(names)
    }

    /// Returns the digest of the image, once the cluster has it.
    async fn upload(
        &mut self,
        caller: &Caller,
        Order { key, deployed, .. }: Order<'_>,
        image: &Built<'_>,
    ) -> CommandResult<String> {
        let (output, mut causes) = (RefCell::new(&mut self.output), Vec::new());
        let mut sent = 0;

        'members: for (member, line) in caller.lines(Topic::Images) {
            for attempt in 1..=ATTEMPTS_MAX {
                let tally = Cell::new(Tally::default());
                let progress = |now: Tally| {
                    tally.set(now);
                    let (done, whole) = (size(sent + now.sent), size(now.whole));
                    output
                        .borrow_mut()
                        .progress(format_args!("Sending {key}: {done} sent, {whole} read"));
                };
                let result = Upload::to(line.clone()).run(image, deployed, &progress).await;
                output.borrow_mut().progress("");
                sent += tally.get().sent;

                let error = match result {
                    Ok(digest) if sent == 0 => return Ok(digest),
                    Ok(digest) => {
                        let (sent, whole) = (size(sent), size(tally.get().whole));
                        output.borrow_mut().line(format_args!(
                            "Sent {sent} for the image of {key}, which has {whole}"
                        ));
                        return Ok(digest);
                    }
                    Err(UploadError::Connection(_))
                        if tally.get().sent > 0 && attempt < ATTEMPTS_MAX =>
                    {
                        continue;
                    }
                    Err(error) => error,
                };
                if matches!(error, UploadError::Builder(_) | UploadError::Archive(_)) {
                    causes = vec![chain(&error)];
                    if let UploadError::Archive(error) = &error {
                        causes.extend(archive::hint(error).map(str::to_owned));
                    }
                    break 'members;
                }
                causes.push(format!("{}: {}", member.origin.server_name(), chain(&error)));
                break;
            }
        }

        Err(self.refuse(format_args!(
            "Error sending the image of {key}, so nothing is changed\nhint: {}\n\
             hint: `--registry HOST/PREFIX` deploys through a registry instead",
            causes.join("\nhint: ")
        )))
    }
}
