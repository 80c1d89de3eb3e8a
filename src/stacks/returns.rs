//! Reads an earlier release, so that a rollback is checked and committed as a deploy is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::changes::{Successors, env_secret, label_of, lines_of, versions_of};
use crate::cluster::Cluster;
use crate::compose::{self, Note, Secret, Stack};
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::images::Images;
use crate::isolation;
use crate::progress::Report;
use crate::secrets;
use crate::state::{ClusterState, data_of};
use fleet_api::wire::image::Pin;
use fleet_api::wire::service::SECTION;
use fleet_api::wire::stack_record::{Contents, ReleasedService};
use fleet_api::wire::{UnitFile, UnitHash, UnitName, UnitOption};
use rpc::wire::trust::COMPOSE_SALT;

/// Wishes of the user for a rollback.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Return {
    /// Number of the release; `None` for the one before the last.
    pub number: Option<u32>,
    /// `true` if the secrets keep their present values.
    pub keeps_secrets: bool,
}

impl Cluster {
    /// Returns the facts of a rollback. The caller has the stack's lock.
    pub async fn facts_of_return(
        &self,
        name: &str,
        wish: Return,
        report: &mut impl Report,
    ) -> Result<Facts> {
        let history = self.history(name).await?;
        let stack = || name.to_owned();
        let release = match wish.number {
            Some(number) => history
                .record
                .release(number)
                .ok_or_else(|| StackError::UnknownRelease { stack: stack(), number }),
            None => history.previous().ok_or_else(|| StackError::NoEarlierRelease(stack())),
        }?;
        let contents = history.contents_of(release).ok_or_else(|| StackError::LostText(stack()))?;

        self.remove_preflights(name).await?;
        let state = self.state(name).await?;
        let (mut stack, mut pins) = (Stack { name: stack(), ..Stack::default() }, BTreeMap::new());
        for released in &contents.services {
            let service = self.released_service(name, contents, released).await?;
            pins.extend(released.image.clone().map(|pin| (service.key.clone(), pin)));
            stack.is_isolated |= service.file.values(SECTION, "Networks").next().is_some();
            stack.services.push(service);
        }

        let mut each = Vec::new();
        for service in &stack.services {
            each.push(self.successors(name, service, &state).await?);
        }
        let successors: Successors = each.iter().flat_map(Successors::clone).collect();
        for (service, own) in stack.services.iter_mut().zip(&each).filter(|_| wish.keeps_secrets) {
            // A service that comes back follows the others.
            let known = if state.file(service).is_some() { own } else { &successors };
            self.keep_secrets(service, name, known).await?;
        }
        if state.switches(&stack) {
            isolation::check_switch(self, &stack, &state, true).await?;
        }

        let secrets = secrets::existing(self, &stack).await?;
        let (mut images, returns_to) = (Images::released(pins), Some(release.number));
        // A rollback does not wait for a registry that is down.
        let failures = images.try_boards(self, (&stack, &state)).await?;
        images.warn_of_boards((&stack, &state), &failures, report);
        Ok(Facts {
            stack,
            state,
            prunes: true,
            history,
            has_files: false,
            origin: None,
            returns_to,
            successors,
            images,
            secrets,
        })
    }

    /// Returns a version of a service that a release or the service itself has; `None` if neither has.
    pub async fn earlier_version(
        &self,
        stack: &str,
        (unit, hash): (&str, UnitHash),
    ) -> Result<Option<compose::Service>> {
        let lines = self.fleet.released_unit(stack, (unit, hash)).await;
        let lines = lines.map_err(StackError::fleet(format!("Error with service {unit}")))?;
        let file = lines.and_then(|lines| UnitFile::from_options(lines).ok());
        Ok(UnitName::parse(unit)
            .ok()
            .zip(file)
            .map(|(unit, file)| compose::Service::deployed(unit, file)))
    }

    pub(crate) async fn released_service(
        &self,
        stack: &str,
        contents: &Contents,
        ReleasedService { unit, hash, image, variables, is_confined, .. }: &ReleasedService,
    ) -> Result<compose::Service> {
        let service = self.earlier_version(stack, (unit, *hash)).await?;
        let service = service.ok_or_else(|| StackError::LostText(unit.clone()))?;

        // An image without a digest runs by its tag, wherever that is.
        let is_pinned = image.as_ref().is_some_and(|pin| !pin.reference.is_empty());
        let privilege = (!is_confined).then(|| Note {
            file: unit.clone(),
            line: 0,
            key: String::new(),
            text: "the role `deploy` may not return to this version, which may have privileges"
                .into(),
        });
        Ok(compose::Service {
            privileges: privilege.into_iter().collect(),
            pull_policy: if is_pinned { "" } else { "never" }.to_owned(),
            entry_words: image.as_ref().and_then(|pin: &Pin| pin.entry_words),
            shared: &contents.shared & &data_of(unit, &service.file),
            variables: variables.iter().map(|name| (name.clone(), true)).collect(),
            ..service
        })
    }

    /// Returns the secrets of an earlier version that have other values in the present one.
    async fn successors(
        &self,
        stack: &str,
        service: &compose::Service,
        state: &ClusterState,
    ) -> Result<Successors> {
        let Some(present) = state.file(service) else { return Ok(Successors::new()) };
        let now = self.secrets_of(stack, present, service).await?;
        let earlier = self.secrets_of(stack, &service.file, service).await?.into_iter();

        let changed = earlier.filter_map(|(name, value)| {
            let new =
                now.get(&name).filter(|new| **new != value && !compose::is_part_of_unit(&name))?;
            Some(((name, value), new.clone()))
        });
        Ok(changed.collect())
    }

    /// Gives an earlier version the present values of its secrets. A variable that is gone keeps its earlier one.
    async fn keep_secrets(
        &self,
        service: &mut compose::Service,
        stack: &str,
        successors: &Successors,
    ) -> Result<()> {
        let versions = versions_of(stack, &service.file).into_iter();
        let mut names: BTreeMap<_, _> = versions
            .filter_map(|pair| Some((pair.1.clone(), successors.get(&pair)?.clone())))
            .collect();

        if let Some(earlier) = env_secret(&service.file)
            && let Some(start) = label_of(earlier)
            && let Some(salt) = self.secret(COMPOSE_SALT).await?
        {
            let values = lines_of(&self.secret(earlier).await?.unwrap_or_default()).into_iter();
            let line = |pair: (String, String)| {
                [&*pair.0, "=", successors.get(&pair).unwrap_or(&pair.1), "\n"].concat()
            };
            let text: String = values.map(line).collect();

            let name = compose::versioned_secret(start, &salt, text.as_bytes());
            names.insert(earlier.to_owned(), name.clone());
            service.secrets.insert(name, Secret(text.into()));
        }

        let renamed = |line: &UnitOption| {
            let value =
                names.iter().fold(line.value.clone(), |text, (old, new)| text.replace(old, new));
            UnitOption { value, ..line.clone() }
        };
        let file = UnitFile::from_options(service.file.options().iter().map(renamed).collect());
        service.file = file.map_err(|_| StackError::LostText(service.unit.to_string()))?;
        Ok(())
    }
}
