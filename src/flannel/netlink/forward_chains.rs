//! Chains of other programs that filter forwarded packets, and our rules in them.
//!
//! A packet has to pass every chain of a hook. So a rule in a table of our own cannot save a packet that
//! Docker's or ufw's chain drops. Our rules have a comment, by which they are found again.

use std::io;

use ipnet::IpNet;
use netlink_packet_netfilter::NetfilterMessage;
use netlink_packet_netfilter::nftables::{
    ChainMessage, NfTablesMessage, RuleAttribute, RuleMessage,
};
use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NlasIterator};

use crate::netlink::firewall::{self, ACCEPT, Condition, DROP, Family, Rule, header};
use base::interfaces::kernel_socket::{KernelSocket, RawMessage, attribute, text_attribute};

/// Size of the header of netfilter in bytes.
const HEADER_BYTES: usize = 4;
/// Kinds of attributes (`linux/netfilter/nf_tables.h`).
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const HOOK_NUMBER: u16 = 1;
const RULE_HANDLE: u16 = 3;
const RULE_EXPRESSIONS: u16 = 4;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
/// Name of a match or target of iptables, within the data of its expression.
const EXTENSION_NAME: u16 = 1;
/// Nested attributes that lead from the data of `immediate` to its verdict.
const VERDICT_CODE: [u16; 3] = [2, 2, 1];
/// Number of the hook for forwarded packets.
const FORWARD: u32 = 2;

/// Chain that sees the forwarded packets of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardChain {
    /// Address family of its table; `None` for both.
    pub family: Option<Family>,
    pub table: String,
    pub name: String,
    /// `true` if it drops the packets that no rule accepts.
    pub drops: bool,
    /// Handle of the first rule that drops or rejects every packet. Our rules go before it.
    pub last_rule: Option<u64>,
    /// Handles of our rules for the network.
    pub own_rules: Vec<u64>,
}

impl ForwardChain {
    fn message(
        &self,
        kind: fn(RuleMessage) -> NfTablesMessage,
        more: Vec<RuleAttribute>,
    ) -> NetfilterMessage {
        let place =
            [RuleAttribute::Table(self.table.clone()), RuleAttribute::Chain(self.name.clone())];
        let attributes = place.into_iter().chain(more).collect();
        NetfilterMessage::new(header(self.family), kind(RuleMessage { attributes }))
    }
}

/// Returns the comment of our rules for a network.
pub fn comment(network: IpNet) -> String {
    format!("flanneld forward {network}")
}

/// Returns the chains. The messages are read raw, since they have whatever other programs put there.
pub(super) fn list(socket: &KernelSocket, network: IpNet) -> io::Result<Vec<ForwardChain>> {
    let mut chains = Vec::new();
    for family in [Some(Family::of(network.addr())), None] {
        let question = NfTablesMessage::GetChain(ChainMessage { attributes: Vec::new() });
        let messages = socket.list_raw(NetfilterMessage::new(header(family), question))?;
        chains.extend(messages.iter().filter_map(|message| chain_of(message, family)));
    }
    // After `iptables-restore`, the comment is an expression of the rule.
    let mark = comment(network) + "\0";
    let is_ours = |rule: &&RawMessage| rule.0.windows(mark.len()).any(|at| at == mark.as_bytes());
    for chain in &mut chains {
        let rules = socket.list_raw(chain.message(NfTablesMessage::GetRule, Vec::new()))?;
        chain.own_rules = rules.iter().filter(is_ours).filter_map(handle_of).collect();
        chain.last_rule =
            rules.iter().find(|rule| drops_all(rule) == Some(true)).and_then(handle_of);
        chain.drops |= chain.last_rule.is_some();
    }
    Ok(chains)
}

/// Replaces our rules in one transaction.
pub(super) fn replace(
    socket: &KernelSocket,
    chain: &ForwardChain,
    network: IpNet,
    rules: &[Rule],
) -> io::Result<()> {
    let removals = chain.own_rules.iter().map(|handle| {
        (chain.message(NfTablesMessage::DeleteRule, vec![RuleAttribute::Handle(*handle)]), 0)
    });
    // The form in which `nft` and `iptables` keep a comment: kind 0, length, text.
    let text = comment(network) + "\0";
    let note = [&[0, u8::try_from(text.len()).unwrap_or(u8::MAX)], text.as_bytes()].concat();
    let additions = rules.iter().cloned().map(|mut rule| {
        if chain.family.is_none() {
            rule.conditions.insert(0, Condition::Of(Family::of(network.addr())));
        }
        let mut parts = vec![
            RuleAttribute::Expressions(firewall::expressions(&rule)),
            RuleAttribute::UserData(note.clone()),
        ];
        parts.extend(chain.last_rule.map(RuleAttribute::Position));
        let place = if chain.last_rule.is_some() { 0 } else { NLM_F_APPEND };
        (chain.message(NfTablesMessage::NewRule, parts), NLM_F_CREATE | place)
    });
    socket.transact(removals.chain(additions).collect())
}

fn chain_of(RawMessage(message): &RawMessage, family: Option<Family>) -> Option<ForwardChain> {
    let attributes = message.get(HEADER_BYTES..)?;
    let hook = attribute(attribute(attributes, CHAIN_HOOK)?, HOOK_NUMBER)?;
    (hook == FORWARD.to_be_bytes()).then_some(ForwardChain {
        family,
        table: text_attribute(attributes, CHAIN_TABLE)?,
        name: text_attribute(attributes, CHAIN_NAME)?,
        drops: attribute(attributes, CHAIN_POLICY)? != ACCEPT.to_be_bytes(),
        last_rule: None,
        own_rules: Vec::new(),
    })
}

/// Returns `true` for a rule without a condition that drops or rejects.
fn drops_all(RawMessage(message): &RawMessage) -> Option<bool> {
    let expressions = attribute(message.get(HEADER_BYTES..)?, RULE_EXPRESSIONS)?;
    for expression in NlasIterator::new(expressions).flatten() {
        let data = attribute(expression.value(), EXPRESSION_DATA).unwrap_or_default();
        let is_extension =
            |name| text_attribute(data, EXTENSION_NAME).is_some_and(|found| found == name);
        match &*text_attribute(expression.value(), EXPRESSION_NAME)? {
            "counter" | "log" => {}
            "match" if is_extension("comment") => {}
            "immediate" => {
                return Some(
                    VERDICT_CODE.into_iter().try_fold(data, attribute)? == DROP.to_be_bytes(),
                );
            }
            "target" => return Some(is_extension("REJECT")),
            other => return Some(other == "reject"),
        }
    }
    None
}

fn handle_of(RawMessage(message): &RawMessage) -> Option<u64> {
    attribute(message.get(HEADER_BYTES..)?, RULE_HANDLE)?.try_into().map(u64::from_be_bytes).ok()
}
