//! Looks at the records of a host, and at those that lead its visitors in their place.

use std::collections::BTreeSet;

use crate::goal::Addresses;
use crate::plan::{self, KINDS};
use crate::provider::{Place, ProviderError, Record};
use crate::records::Authority;
use rpc::wire::dns::Verdict;

/// Hosts that the cluster keeps, and its addresses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Survey<'a> {
    pub(crate) authority: &'a Authority,
    pub(crate) names: &'a BTreeSet<String>,
    pub(crate) own: &'a Addresses,
}

impl Survey<'_> {
    /// Returns the records of a host with their verdict.
    pub(crate) async fn of(
        self,
        place: Place<'_>,
    ) -> Result<(Vec<Record>, Verdict), ProviderError> {
        let (found, verdict) = self.of_name(place).await?;
        let obstacle = match &verdict {
            _ if found.is_empty() => self.foreign_wildcard(place).await?,
            Verdict::Follows(target) if let Some(target) = self.authority.place(target) => self
                .leads_elsewhere(target)
                .await?
                .filter(|is_so| *is_so)
                .map(|_| format!("its CNAME to {}", target.name)),
            Verdict::Unknown
            | Verdict::Kept
            | Verdict::Follows(_)
            | Verdict::Foreign(_)
            | Verdict::Blocked(_) => None,
        };

        let blocked =
            obstacle.map(|record| Verdict::Blocked(format!("{record}, which leads elsewhere,")));
        Ok((found, blocked.unwrap_or(verdict)))
    }

    async fn of_name(self, place: Place<'_>) -> Result<(Vec<Record>, Verdict), ProviderError> {
        let found = self.authority.provider.list(place, &KINDS).await?;
        let verdict = plan::judge(place, &found, self.names, self.own);
        Ok((found, verdict))
    }

    /// Returns `None` for a name without records.
    async fn leads_elsewhere(self, place: Place<'_>) -> Result<Option<bool>, ProviderError> {
        let (found, verdict) = self.of_name(place).await?;
        Ok((!found.is_empty()).then_some(verdict.is_obstacle()))
    }

    /// Names the nearest wildcard above a name, if it leads to other machines. A first record would take its visitors.
    async fn foreign_wildcard(
        self,
        Place { zone, name }: Place<'_>,
    ) -> Result<Option<String>, ProviderError> {
        let mut inner = name.trim_prefix("*.");
        while inner != zone
            && let Some((_, parent)) = inner.split_once('.')
        {
            let wildcard = format!("*.{parent}");
            match self.leads_elsewhere(Place { zone, name: &wildcard }).await? {
                Some(is_foreign) => {
                    return Ok(is_foreign.then(|| format!("the wildcard {wildcard}")));
                }
                None => inner = parent,
            }
        }
        Ok(None)
    }
}
