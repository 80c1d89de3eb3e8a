//! Tables that translate addresses or drop packets, as nftables has them.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_netfilter::nftables::{
    Bitwise, ChainAttribute, ChainMessage, Cmp, DataAttribute, ExpressionAttribute, Expressions,
    Hook, HookNumber, Immediate, InetHookNumber, ListAttribute, Meta, MetaKey, NfTablesMessage,
    Operator, Payload, Register, RuleAttribute, RuleMessage, TableAttribute, TableMessage,
    Verdict as KernelVerdict, VerdictAttribute,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use rtnetlink::packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE};
use rustix::io::Errno;

use base::interfaces::kernel_socket::KernelSocket;

/// Priority of source translation among the chains of a hook.
const SOURCE_NAT: u32 = 100;
/// Attributes of the expression `ct`, and its keys.
const CT_REGISTER: u16 = 1;
const CT_KEY: u16 = 2;
const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;
/// States `established` and `related`, and the status `dnat`.
const KNOWN: u32 = 0b110;
const REDIRECTED: u32 = 1 << 5;
/// Base of payload offsets: the network header.
const NETWORK_HEADER: u32 = 1;
/// Attribute of the expression `masq`, and its flag `NF_NAT_RANGE_PROTO_RANDOM_FULLY`.
const MASQUERADE_FLAGS: u16 = 1;
const FULLY_RANDOM: u32 = 1 << 4;
/// Verdict `NF_ACCEPT`, which is also the policy that lets packets pass.
pub(super) const ACCEPT: u32 = 1;
/// Verdict `NF_DROP`.
pub(super) const DROP: u32 = 0;

/// Address family of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Returns the family of an address.
    pub const fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Rules for packets that leave the machine or are forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NatTable {
    pub name: String,
    pub family: Family,
    /// Rules in their order. The first one with a verdict counts.
    pub rules: Vec<Rule>,
}

impl NatTable {
    /// Returns `true` if it drops forwarded packets, and translates none.
    fn is_filter(&self) -> bool {
        self.rules.iter().any(|rule| rule.verdict == Verdict::Drop)
    }

    /// Returns the name of its only chain.
    fn chain(&self) -> String {
        if self.is_filter() { "forward" } else { "postrouting" }.to_owned()
    }
}

/// Verdict for the packets that fulfil all conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub conditions: Vec<Condition>,
    pub verdict: Verdict,
}

/// Condition of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The packet has this address family.
    Of(Family),
    /// The packet has this bit of the mark.
    Marked(u32),
    /// Its source is in the network.
    From(IpNet),
    /// Its source is elsewhere.
    NotFrom(IpNet),
    /// Its destination is in the network.
    To(IpNet),
    /// Its destination is elsewhere.
    NotTo(IpNet),
    /// It has come in by the interface with this index.
    Through(u32),
    /// It belongs to a connection that has passed before.
    Known,
    /// A rule has translated its destination, as for a published port.
    Redirected,
}

/// Verdict of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The addresses stay as they are.
    Return,
    /// The packet gets the address of the interface by which it leaves.
    Masquerade(Ports),
    /// The packet passes this chain.
    Accept,
    Drop,
}

/// Source ports of masqueraded connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// Chosen by chance. Otherwise two containers that connect at once may get the same one, and one of
    /// them loses its first packet.
    Random,
    /// Those of the container, if they are free.
    Kept,
}

type Expression = ListAttribute<ExpressionAttribute>;

/// Replaces a table in one transaction.
pub(super) fn replace(socket: &KernelSocket, table: &NatTable) -> io::Result<()> {
    let message = |message| NetfilterMessage::new(header(Some(table.family)), message);
    let name = || TableMessage { attributes: vec![TableAttribute::Name(table.name.clone())] };
    // A missing table cannot be deleted, so it is created first.
    let mut messages = vec![
        (message(NfTablesMessage::NewTable(name())), NLM_F_CREATE),
        (message(NfTablesMessage::DeleteTable(name())), 0),
    ];
    if !table.rules.is_empty() {
        messages.push((message(NfTablesMessage::NewTable(name())), NLM_F_CREATE));
        messages.push((message(NfTablesMessage::NewChain(chain(table))), NLM_F_CREATE));
    }
    for rule in &table.rules {
        let rule = RuleMessage {
            attributes: vec![
                RuleAttribute::Table(table.name.clone()),
                RuleAttribute::Chain(table.chain()),
                RuleAttribute::Expressions(expressions(rule)),
            ],
        };
        messages.push((message(NfTablesMessage::NewRule(rule)), NLM_F_CREATE | NLM_F_APPEND));
    }
    socket.transact(messages)
}

/// Returns the number of rules in a table.
pub(super) fn count(socket: &KernelSocket, table: &NatTable) -> io::Result<usize> {
    let question = RuleMessage { attributes: vec![RuleAttribute::Table(table.name.clone())] };
    let question = NfTablesMessage::GetRule(question);
    match socket.list_raw(NetfilterMessage::new(header(Some(table.family)), question)) {
        Ok(rules) => Ok(rules.len()),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOENT) => Ok(0),
        Err(error) => Err(error),
    }
}

/// Returns the header for a table of one family, or of both.
pub(super) fn header(family: Option<Family>) -> NetfilterHeader {
    NetfilterHeader::new(family.map_or(NetfilterProtoFamily::Inet, Into::into), 0, 0)
}

impl From<Family> for NetfilterProtoFamily {
    fn from(family: Family) -> Self {
        match family {
            Family::V4 => Self::IPv4,
            Family::V6 => Self::IPv6,
        }
    }
}

fn chain(table: &NatTable) -> ChainMessage {
    let (kind, hook, priority) = if table.is_filter() {
        ("filter", InetHookNumber::Forward, 0)
    } else {
        ("nat", InetHookNumber::PostRouting, SOURCE_NAT)
    };
    ChainMessage {
        attributes: vec![
            ChainAttribute::Table(table.name.clone()),
            ChainAttribute::Name(table.chain()),
            ChainAttribute::Type(kind.to_owned()),
            ChainAttribute::Hook(vec![
                Hook::Number(HookNumber::Inet(hook)),
                Hook::Priority(priority),
            ]),
            ChainAttribute::Policy(ACCEPT),
        ],
    }
}

pub(super) fn expressions(rule: &Rule) -> Vec<Expression> {
    let verdict = |verdict| {
        let data = Immediate::Data(DataAttribute::Verdict(vec![VerdictAttribute::Code(verdict)]));
        Expressions::Immediate(vec![Immediate::DestinationRegister(Register::Verdict), data]).into()
    };
    let mut expressions: Vec<_> = rule.conditions.iter().flat_map(condition).collect();
    expressions.push(match rule.verdict {
        Verdict::Return => verdict(KernelVerdict::Return),
        Verdict::Accept => verdict(KernelVerdict::Other(ACCEPT)),
        Verdict::Drop => verdict(KernelVerdict::Other(DROP)),
        Verdict::Masquerade(ports) => {
            let random = DefaultNla::new(MASQUERADE_FLAGS, FULLY_RANDOM.to_be_bytes().into());
            let attributes = if ports == Ports::Random { vec![random] } else { Vec::new() };
            Expressions::Other { expression_type: "masq".to_owned(), attributes }.into()
        }
    });
    expressions
}

fn condition(condition: &Condition) -> Vec<Expression> {
    let load = |key| {
        Expressions::Meta(vec![Meta::DestinationRegister(Register::Reg1), Meta::Key(key)]).into()
    };
    let (network, is_source, operator) = match condition {
        Condition::Of(family) => {
            let family = u8::from(NetfilterProtoFamily::from(*family));
            return vec![load(MetaKey::Nfproto), compared(Operator::Equal, vec![family])];
        }
        Condition::Marked(bit) => {
            let bit = bit.to_ne_bytes().to_vec();
            return vec![load(MetaKey::Mark), masked(bit.clone()), compared(Operator::Equal, bit)];
        }
        Condition::Through(index) => {
            return vec![load(MetaKey::Iif), compared(Operator::Equal, index.to_ne_bytes().into())];
        }
        Condition::Known => return tracked(CT_STATE, KNOWN),
        Condition::Redirected => return tracked(CT_STATUS, REDIRECTED),
        Condition::From(network) => (network, true, Operator::Equal),
        Condition::NotFrom(network) => (network, true, Operator::NotEqual),
        Condition::To(network) => (network, false, Operator::Equal),
        Condition::NotTo(network) => (network, false, Operator::NotEqual),
    };
    // Positions of the addresses in the IP headers.
    let (source, bytes) = if network.addr().is_ipv4() { (12, 4) } else { (8, 16) };
    let load = Expressions::Payload(vec![
        Payload::DestinationRegister(Register::Reg1),
        Payload::Base(NETWORK_HEADER),
        Payload::Offset(if is_source { source } else { source + bytes }),
        Payload::Len(bytes),
    ]);
    vec![
        load.into(),
        masked(octets(network.netmask())),
        compared(operator, octets(network.network())),
    ]
}

/// Returns the condition that the connection of a packet has one of some bits.
fn tracked(key: u32, bits: u32) -> Vec<Expression> {
    let attributes = [(CT_REGISTER, Register::Reg1.into()), (CT_KEY, key)];
    let attributes =
        attributes.map(|(kind, value): (_, u32)| DefaultNla::new(kind, value.to_be_bytes().into()));
    vec![
        Expressions::Other { expression_type: "ct".to_owned(), attributes: attributes.into() }
            .into(),
        masked(bits.to_ne_bytes().into()),
        compared(Operator::NotEqual, vec![0; 4]),
    ]
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn masked(mask: Vec<u8>) -> Expression {
    let length = u32::try_from(mask.len()).unwrap_or_default();
    let zeros = vec![0; mask.len()];
    Expressions::Bitwise(vec![
        Bitwise::SourceRegister(Register::Reg1),
        Bitwise::DestinationRegister(Register::Reg1),
        Bitwise::Length(length),
        Bitwise::Mask(DataAttribute::Value(mask)),
        Bitwise::Xor(DataAttribute::Value(zeros)),
    ])
    .into()
}

fn compared(operator: Operator, value: Vec<u8>) -> Expression {
    Expressions::Cmp(vec![
        Cmp::SourceRegister(Register::Reg1),
        Cmp::Op(operator),
        Cmp::Data(DataAttribute::Value(value)),
    ])
    .into()
}
