//! Nodes of foca (<https://github.com/caio/foca>) in one thread, on a virtual clock.
//!
//! Reads time-ordered lines `MILLISECONDS COMMAND`, where COMMAND is `start NODE SEED`,
//! `kill NODE`, `part NODE…`, `heal` or `look`, and nodes are numbers.
//! Each `look` prints every running node's view of its peers: `0:1=alive 0:2=suspect …`.

use bytes::{Buf, BufMut};
use foca::{
    AccumulatingRuntime, Codec, Config, Foca, Header, Identity, Member, PeriodicParams, State,
    Timer,
};
use rand::{SeedableRng, rngs::SmallRng};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{BufRead, stdin};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

/// A node number and its generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Node(u16, u16);

impl Identity for Node {
    type Addr = u16;

    fn renew(&self) -> Option<Self> {
        Some(Self(self.0, self.1 + 1))
    }

    fn addr(&self) -> u16 {
        self.0
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        self.1 > other.1
    }
}

/// In-process codec: datagrams carry indexes into thread-local tables.
#[derive(Clone, Copy)]
struct Places;

thread_local! {
    static HEADERS: std::cell::RefCell<Vec<Header<Node>>> = const { std::cell::RefCell::new(Vec::new()) };
    static MEMBERS: std::cell::RefCell<Vec<Member<Node>>> = const { std::cell::RefCell::new(Vec::new()) };
}

impl Codec<Node> for Places {
    type Error = Infallible;

    fn encode_header(
        &mut self,
        header: &Header<Node>,
        mut out: impl BufMut,
    ) -> Result<(), Infallible> {
        HEADERS.with_borrow_mut(|all| {
            out.put_u32(all.len() as u32);
            all.push(header.clone());
        });
        Ok(())
    }

    fn decode_header(&mut self, mut data: impl Buf) -> Result<Header<Node>, Infallible> {
        Ok(HEADERS.with_borrow(|all| all[data.get_u32() as usize].clone()))
    }

    fn encode_member(
        &mut self,
        member: &Member<Node>,
        mut out: impl BufMut,
    ) -> Result<(), Infallible> {
        MEMBERS.with_borrow_mut(|all| {
            out.put_u32(all.len() as u32);
            all.push(member.clone());
        });
        Ok(())
    }

    fn decode_member(&mut self, mut data: impl Buf) -> Result<Member<Node>, Infallible> {
        Ok(MEMBERS.with_borrow(|all| all[data.get_u32() as usize].clone()))
    }
}

enum Event {
    Timer(Node, Timer<Node>),
    Datagram(u16, Node, Vec<u8>),
}

type Protocol = Foca<Node, Places, SmallRng, foca::NoCustomBroadcast>;

#[derive(Default)]
struct World {
    now: Duration,
    nodes: BTreeMap<u16, (Node, Protocol)>,
    lives: BTreeMap<u16, u16>,
    events: BTreeMap<(Duration, u64), Event>,
    count: u64,
    /// The nodes on one side of the network partition.
    apart: BTreeSet<u16>,
}

/// The intervals of `sprawl/cluster/gossip/timing.py`, where foca has an equivalent.
fn config() -> Config {
    let often = |ms, members| {
        Some(PeriodicParams {
            frequency: Duration::from_millis(ms),
            num_members: NonZeroUsize::new(members).expect("not 0"),
        })
    };
    Config {
        probe_period: Duration::from_millis(300),
        probe_rtt: Duration::from_millis(100),
        num_indirect_probes: NonZeroUsize::new(3).expect("not 0"),
        max_transmissions: NonZeroU8::new(8).expect("not 0"),
        suspect_to_down_after: Duration::from_secs(4),
        remove_down_after: Some(Duration::from_secs(86_400)),
        max_packet_size: NonZeroUsize::new(1_400).expect("not 0"),
        notify_down_members: true,
        periodic_announce: often(10_000, 1),
        periodic_announce_to_down_members: often(500, 1),
        periodic_gossip: often(100, 3),
    }
}

impl World {
    fn put(&mut self, after: Duration, event: Event) {
        self.count += 1;
        self.events.insert((self.now + after, self.count), event);
    }

    /// Runs an action on a node and schedules the resulting datagrams and timers.
    fn on(
        &mut self,
        node: u16,
        act: impl FnOnce(&mut Protocol, &mut AccumulatingRuntime<Node>) -> Result<(), foca::Error>,
    ) {
        let Some((me, foca)) = self.nodes.get_mut(&node) else {
            return;
        };
        let (me, mut effects) = (*me, AccumulatingRuntime::new());
        // Errors are expected: foca rejects late messages and those from dead members.
        let _ = act(foca, &mut effects);
        while let Some((to, data)) = effects.to_send() {
            self.put(
                Duration::from_millis(1),
                Event::Datagram(node, to, data.to_vec()),
            );
        }
        while let Some((after, timer)) = effects.to_schedule() {
            self.put(after, Event::Timer(me, timer));
        }
    }

    fn run(&mut self, until: Duration) {
        while let Some((&(at, number), _)) = self
            .events
            .first_key_value()
            .filter(|((at, _), _)| *at <= until)
        {
            self.now = at;
            match self.events.remove(&(at, number)).expect("it was there") {
                Event::Timer(who, timer)
                    if self.nodes.get(&who.0).is_some_and(|(me, _)| *me == who) =>
                {
                    self.on(who.0, |foca, effects| foca.handle_timer(timer, effects));
                }
                Event::Datagram(from, to, data)
                    if self.apart.contains(&from) == self.apart.contains(&to.0) =>
                {
                    self.on(to.0, |foca, effects| foca.handle_data(&data, effects));
                }
                _ => {}
            }
        }
        self.now = until;
    }

    fn start(&mut self, node: u16, seed: u16) {
        let life = self
            .lives
            .entry(node)
            .and_modify(|life| *life += 1)
            .or_default();
        let me = Node(node, *life);
        let rng = SmallRng::seed_from_u64(u64::from(node) << 16 | u64::from(*life));
        self.nodes
            .insert(node, (me, Foca::new(me, config(), rng, Places)));
        if let Some((seed, _)) = self.nodes.get(&seed).filter(|_| seed != node) {
            let seed = *seed;
            self.on(node, |foca, effects| foca.announce(seed, effects));
        }
    }

    /// Ends the partition and restarts isolated nodes, which foca would not reconnect.
    fn heal(&mut self) {
        self.apart.clear();
        let all: Vec<u16> = self.nodes.keys().copied().collect();
        let is_alone = |node: &u16| self.nodes[node].1.iter_members().next().is_none();
        for node in all.iter().copied().filter(is_alone).collect::<Vec<_>>() {
            let seed = all
                .iter()
                .copied()
                .find(|seed| *seed != node)
                .unwrap_or(node);
            self.start(node, seed);
        }
    }

    fn look(&self) -> String {
        let mut found = Vec::new();
        for (node, (_, foca)) in &self.nodes {
            let mut states = BTreeMap::new();
            for member in foca.iter_membership_state() {
                let state = match member.state() {
                    State::Alive => "alive",
                    State::Suspect => "suspect",
                    State::Down => "dead",
                };
                states.insert(member.id().0, state);
            }
            found.extend(
                states
                    .iter()
                    .map(|(other, state)| format!("{node}:{other}={state}")),
            );
        }
        found.join(" ")
    }
}

fn main() {
    let mut world = World::default();
    for line in stdin().lock().lines() {
        let line = line.expect("text");
        let mut words = line.split_whitespace();
        let at = words.next().expect("a time").parse().expect("milliseconds");
        let at = Duration::from_millis(at);
        world.run(at);
        let what = words.next().expect("what to do");
        let nodes: Vec<u16> = words.map(|word| word.parse().expect("a node")).collect();
        match what {
            "start" => world.start(nodes[0], nodes[1]),
            "kill" => drop(world.nodes.remove(&nodes[0])),
            "part" => world.apart = nodes.into_iter().collect(),
            "heal" => world.heal(),
            "look" => println!("{}", world.look()),
            _ => panic!("{what} is not known"),
        }
    }
}
