//! Help texts of the verbs.

/// Verb of `cargo xtask`.
#[derive(Debug)]
pub(crate) struct Verb {
    pub(crate) name: &'static str,
    /// Arguments.
    pub(crate) usage: &'static str,
    /// Summary in one line.
    pub(crate) about: &'static str,
    /// Details.
    pub(crate) more: &'static str,
}

impl Verb {
    /// Returns the whole help text.
    pub(crate) fn help(&self) -> String {
        let usage = format!("Usage: cargo xtask {} {}", self.name, self.usage);
        format!("{}\n\n{}\n\n{}", self.about, usage.trim_end(), self.more.trim_end())
    }
}

/// All verbs, in the order in which a new developer needs them.
pub(crate) const VERBS: &[Verb] = &[
    Verb {
        name: "try",
        usage: "[--vms] [--port N] [--release DIR|URL [--key FILE]]",
        about: "Start a secured cluster with an application, and print the URLs of its site and dashboard",
        more: "\
  --vms              boot the image in virtual machines instead of starting container nodes
  --port N           port of the site on 127.0.0.1 [default: 8181, or a free one]
  --release DIR|URL  run the files of `cargo xtask dist`, or a feed's latest version; only the lab is compiled
  --key FILE         public key that has signed the release; a URL needs it

It needs apt and root, and calls `sudo` itself. Where it cannot run, it says why and starts
`up --local` instead. The machines reach the internet, so your own Compose file works too.
Afterwards: `cargo xtask status`, `down node2`, `up node2`, `down`. docs/try.md says more.",
    },
    Verb {
        name: "up",
        usage: "[--nodes N] [--containers | --kubernetes | --local] | NODE [--reinstall]",
        about: "Build the image, boot a cluster of it, start the example units, and leave it running",
        more: "\
  --nodes N      how many nodes, 1 to 9: each is a member of the store [default: 3]
  --containers   containers on the image's /usr instead of virtual machines: seconds, not a minute
  --kubernetes   Kubernetes on two machines, of which the first is the only member; needs micromamba
  --local        nodes inside one process, on loopback: no image, no root, a simulated systemd
  NODE           start a stopped node of `try` or of a local cluster again
  --reinstall    give that node of `try` an empty disk and a new machine id

Virtual machines run the example in Docker, from a registry of the lab. They use KVM if a probe
boot succeeds, and are emulated otherwise; COREBOX_ACCEL=kvm or tcg skips the probe.
Machines need root, for a network namespace of their own; nothing leaves it. What stays is in
target/lab. Afterwards: `cargo xtask status`, `cargo xtask ssh node1`, `cargo xtask down`.",
    },
    Verb {
        name: "demo",
        usage: "",
        about: "Show a shop behind vulcand on eight nodes, while machines come and go",
        more: "\
Eight container nodes start as a secured cluster, and run six containers. A machine joins, one loses its
power, version 2 is deployed, and all restart in turn. Clients count their responses; a failed one
makes the exit code 1. It needs root, and removes its nodes at the end.",
    },
    Verb {
        name: "down",
        usage: "[NODE]",
        about: "Take the cluster away, and whatever an interrupted run left",
        more: "\
  NODE   cut the power of one node of `try` or of a local cluster instead

Safe at any time. Logs of failures stay in target/lab/*/failures.",
    },
    Verb {
        name: "status",
        usage: "",
        about: "Show the running cluster: members, machines, units",
        more: "\
Asks the store of the first node that has a quorum. For a local cluster it prints what leads
`etcdctl` and `fleetctl` there too; `. target/lab/env` tells it to a shell. For the cluster of
`try` it prints the URLs and the published ports.",
    },
    Verb {
        name: "ssh",
        usage: "NODE [COMMAND…]",
        about: "Open a shell on a node, or run a command there",
        more: "\
  cargo xtask ssh node1
  cargo xtask ssh 2 fleetctl list-units

You are the user `core`, who may `sudo`. A local cluster has no machines to log into.",
    },
    Verb {
        name: "logs",
        usage: "[NODE] [--console]",
        about: "Print a node's journal",
        more: "\
  --console   what came over its console instead: it also works while the node does not boot

Of a local cluster, what its process logs: all of it where no node is named.",
    },
    Verb {
        name: "image",
        usage: "",
        about: "Build the disk image of the lab into target/image/lab",
        more: "\
The packages are fetched once and kept in target/os-tree; after a change of a line in src/, only
the last steps are done again.",
    },
    Verb {
        name: "extension",
        usage: "kubernetes [VERSION] [--from DIR] [--mirror URL] [--out DIR]",
        about: "Build the extension with Kubernetes into target/extensions, and print its SHA-256",
        more: "\
  VERSION        download this release, such as 1.34.3, and check its published SHA-256
  --from DIR     take the programs that this directory has instead, and its containerd if it has one
  --mirror URL   another server of the releases
  --out DIR      another directory for the result

It needs root, like the image. docs/operate/kubernetes.md says how machines get the file.",
    },
    Verb {
        name: "test",
        usage: "[--quick | --rest | --prepare | --soak] [SUITE…] [-- FILTER…]",
        about: "Run the test suites, or those that are named",
        more: "\
Suites, cheapest first: check unit tidy cli tour cluster netns sim nodes dist kubernetes vm cross soak

  cargo xtask test --quick              those that need neither root nor an installation
  cargo xtask test --rest               the others, without cross and soak
  cargo xtask test                      both of these
  cargo xtask test --prepare            only install and build what they need
  cargo xtask test --soak               all of them
  cargo xtask test soak --release       soak, with the program that `dist` builds
  cargo xtask test cross                unit and cli on the other board, and the link for macOS
  cargo xtask test tidy cli             two of them
  cargo xtask test netns -- no_way_out  the cases whose names contain this

A suite that this machine cannot run is named; with CI=true, or if no other has run, that is a failure.
docs/testing.md says what each of them shows.",
    },
    Verb {
        name: "check",
        usage: "",
        about: "The quick gate: format, lints, documentation, unit tests, tidy; it writes nothing",
        more: "At most three minutes once dependencies are built. `cargo xtask fix` repairs what it can.",
    },
    Verb {
        name: "fix",
        usage: "",
        about: "Format, and let clippy repair what it can",
        more: "It changes files: commit first.",
    },
    Verb {
        name: "sim",
        usage: "[--seed N | --seeds A..B] [--break NAME] [--fleet]",
        about: "Run simulated clusters, from a seed each",
        more: "\
  --seed N       one cluster; the same seed tells the same story
  --seeds A..B   a sweep
  --break NAME   with a planted mistake, which the sweep must find
  --fleet        with machines that run units, and faults that last longer",
    },
    Verb {
        name: "differential",
        usage: "[--api v2|v3|users] [--seeds A..B] [--requests N]",
        about: "Give a member and a real etcd the same random requests, and say where they differ",
        more: "\
  --api NAME     only that API: v2 is compared with etcd 3.4.23, v3 with 3.5.1; users is v3 with
                 users and roles [default: all]
  --seeds A..B   which seeds, or how many from 0 on [default: 20]
  --requests N   requests of each seed [default: 2000]

Both etcds are fetched once and unpacked into target/peers. The suite cluster tells two seeds; a
failure says with which words here it is told again.",
    },
    Verb {
        name: "bench",
        usage: "NAME [OPTIONS]",
        about: "Measure something, in one run on this machine",
        more: "\
  cargo xtask bench boot [--times N]   the image's build and size, from power to a cluster, memory
  cargo xtask bench cloudinit          time and memory that a cloud-config takes of a boot
  cargo xtask bench confd [OPTIONS]    time from a key to its file; templates over 10,000 keys
  cargo xtask bench isolation          packets and starts of a stack, with and without isolation
  cargo xtask bench daily              bytes and time of a deploy; the delay of a log line
  cargo xtask bench data [OPTIONS]     backups, restores and moves, beside cp and restic; Patroni
  cargo xtask bench etcd [OPTIONS]     speed and size of the store, beside those of two etcds
  cargo xtask bench faults [OPTIONS]   what those who put notice of clients that do wrong
  cargo xtask bench flannel [OPTIONS]  speed of the container network, and of its repairs
  cargo xtask bench fleet [OPTIONS]    time to start, list and move units; a thousand machines
  cargo xtask bench history [OPTIONS]  cost of the history at rest; size and speed of a week
  cargo xtask bench idle [OPTIONS]     CPU time of an idle cluster, with many stacks and many workers
  cargo xtask bench ignition           many files, a large download and a first boot by Ignition
  cargo xtask bench rkt                starts, pulls and memory of rkt, compared with podman
  cargo xtask bench kubernetes         time of a real apiserver in the store, beside etcd
  cargo xtask bench leaders [OPTIONS]  how long nobody can write when a leader is killed or moved
  cargo xtask bench omahad [OPTIONS]   update checks a second, and memory for many machines
  cargo xtask bench security [OPTIONS] what TLS, users and snapshots cost
  cargo xtask bench swarm [OPTIONS]    rolling updates, starts, checks and failovers, beside Docker Swarm
  cargo xtask bench update [OPTIONS]   size and speed of an update, beside zstd and dd
  cargo xtask bench vulcand [ROW…]     speed and memory of the balancer, beside nginx and HAProxy

Of `confd`:
  --confd PATH       confd 0.16, to compare with

Of `data`:
  --rows NAME…       only these rows: postgres files large xfs patroni
  --rounds N         how many times; figures are medians [default: 3]

Of `etcd`:
  --rows NAME…       only these rows: put-64 put-1000 put-1 put-1-three put-1-follower get-1-follower
                     put-three get-64 list-8 txn-64 large watch fill start idle put-v2 get-v2 compact
  --rounds N         how many times, but for fill, idle and compact; figures are medians [default: 3]
  --seconds N        how long each load lasts [default: 3]
  --idle-seconds N   how long the idle are looked at [default: 120]
  --million N        how many keys, and revisions to compact, a million is [default: 1000000]
  --minutes N        after how many minutes nothing more is begun [default: 45]

Of `faults`:
  --rows NAME…       only these rows: oversize bad-text malformed lying slow idle deaf
  --rounds N         how many times; figures are medians [default: 3]
  --seconds N        how long eight clients put undisturbed, and then disturbed [default: 5]
  --idle N, --slow N, --deaf N   how many connections [default: 10000, 1000, 16]

Of `flannel`:
  --rounds N         how many times; figures are medians [default: 3]
  --seconds N        how long each stream lasts [default: 2]

Of `history`:
  --rows NAME…       only these rows: idle week

Of `idle`:
  --rows NAME…       only these rows: stacks workers

Of `leaders`:
  --rows NAME…       only these rows: killed killed-load frozen moved away
  --times N          how many leaders are killed, and how many are moved [default: 20]
  --missed N         how many writes a member misses that catches up [default: 1000000]

Of `security`:
  --rows NAME…       only these rows: tls connections users workers snapshot restore
  --rounds N         how many times; figures are medians [default: 5]
  --seconds N        how long each load lasts [default: 3]
  --mebibytes N      how much a snapshot has [default: 1024]

Of `swarm`:
  --rows NAME…       only these rows: update-6 update-30 start-30 start-12 limit checks power-cut
  --rounds N         how many times; figures are medians [default: 3]

All measure the released program. All of `etcd` takes a quarter of an hour, on a computer that
does nothing else. The newest etcd of Debian is fetched once and unpacked into target/peers;
nothing is installed. docs/benchmarks.md describes each row.",
    },
    Verb {
        name: "chaos",
        usage: "[--minutes N] [--seed N] [--data]",
        about: "Let six nodes with a site and a database live through planned work and faults",
        more: "\
  --minutes N   for how long new rounds begin [default: 60]
  --seed N      the work and the faults depend on it [default: 1]
  --data        only backups, moves and restores, each with a kill, and lost disks

The first broken promise makes the exit code 1, and keeps the logs. It needs root.",
    },
    Verb {
        name: "kill",
        usage: "[--times N] [--seed N]",
        about: "Kill members of a store while clients write, and look for lost writes",
        more: "\
  --times N   how many processes are killed [default: 1000]
  --seed N    the choice of the members depends on it [default: 1]",
    },
    Verb {
        name: "trace",
        usage: "kube [OPTIONS]",
        about: "Ask a store what a kube-apiserver asks, and hold it to what that relies on",
        more: "\
  --seconds N      how long [default: 120]
  --rate N         requests in a second [default: 500]
  --seed N         what is asked depends on it [default: 1]
  --release        start members of the released program
  --endpoint URL…  members of one cluster that runs: it is written to, and compacted

Without endpoints one member is started for it, then three. It fails if a request fails, an event is
lost, doubled or out of order, a bookmark is ahead of its events, a read and a watch do not agree, or
99 of 100 answers take more than 50 ms. docs/testing.md says more.",
    },
    Verb {
        name: "fuzz",
        usage: "payload|omaha|verity|route|proxy|template|variables|schedule|names [--minutes N]",
        about: "Give a parser arbitrary input, guided by coverage",
        more: "\
  --minutes N   duration [default: 1]

The inputs stay in target/fuzz, and the next run begins with them. An input that fails is there too.",
    },
    Verb {
        name: "manual",
        usage: "",
        about: "Write the manual pages to target/man",
        more: "They come from the applets' own command lines. The Debian package has them too.",
    },
    Verb {
        name: "tour",
        usage: "",
        about: "Run what docs/tour.md tells a newcomer to type, and check what it says",
        more: "On a local cluster of its own, which it always takes down. It is a suite of `test` too.",
    },
    Verb {
        name: "lock",
        usage: "[--boards NAMES]",
        about: "Renew os-image/packages.lock with the Debian packages that the archive serves now",
        more: "\
  --boards NAMES   amd64, arm64, or both with a comma; arm64 has packages-arm64.lock [default: this computer's]

No other verb writes to it: each build leaves the lock of its own packages beside its image. Commit the
new one, and `cargo xtask dist --locked` builds with exactly these packages, for as long as the archive
serves them or target/os-tree keeps them.",
    },
    Verb {
        name: "dist",
        usage: "[--version V --key FILE] [--trust FILE]… [--format NAMES] [--boards NAMES] [--macos] [--locked]",
        about: "Build what is given to others: the released program, its Debian package, the production image",
        more: "\
  --version V    version of the release; without it the result is for development only
  --key FILE     private key that signs it, outside target/; `omahad key` makes one. With a public key, nothing is signed
  --trust FILE   further public key whose updates the image accepts
  --format NAMES formats of the disk, with commas: raw, qcow2, vhd, vmdk, gce, or all [default: qcow2]
  --boards NAMES amd64, arm64, or both with a comma; another than this computer's needs Linux 6.7 [default: this computer's]
  --macos        add the client for macOS
  --locked       refuse Debian packages that os-image/packages.lock does not name

The files for amd64 are in target/dist, and those for arm64 in target/dist/arm64:

  corebox                      the program
  corebox-macos                the client for a Mac with Apple silicon
  corebox_VERSION_BOARD.deb    the program with its applets, man pages, completions and services, for
                               `apt install ./corebox_VERSION_BOARD.deb`
  corebox.img                  the image, with the packages that the archive serves now
  corebox.iso, corebox.ipxe    the system that runs from memory; the script needs vmlinuz and corebox-pxe.initrd
  kexec.tar                    on arm64, which has no ISO: the program by which `machine install` leaves the old system
  SHA256SUMS, *.sig            checksums of all files; signatures of this list and of the images
  packages.lock                those packages, with versions and SHA-256
  components.tsv               all packages and crates, with versions and licenses; copyright.txt has the packages' texts
  manifest.json                the image's files, with sizes and SHA-256

The build fails if the system does not fit the slots and the EFI system partition of released disks.",
    },
    Verb {
        name: "release",
        usage: "--to PLACE --key FILE [--feed URL] [OPTIONS]",
        about: "Give a feed of updates its next version, if the commit or a Debian package has changed",
        more: "\
  --to PLACE          where the feed is kept: a directory, REMOTE:PATH of rclone, or github:OWNER/NAME
  --key FILE          private key that signs it, outside target/ [default: the text of COREBOX_RELEASE_KEY]
  --feed URL          its URL for machines, which is checked after the upload
  --trust FILE        spare public key for the image [and the text of COREBOX_SPARE_KEY]
  --former-key FILE   public key that has signed the feed so far [default: the text of COREBOX_FORMER_KEY]
  --any-key           sign although the last image does not trust the key; each machine needs it by hand
  --format NAMES      formats of the disk, as for `dist`
  --boards NAMES      boards, as for `dist`; one that has a feed at the place is always built
  --macos             add the client for macOS
  --version V         build this version, even without a change [default: raise the last number]
  --floor V           machines with an older version than V install V first; `none` ends that
  --withdraw V        build nothing, and offer V no longer
  --only STEP         run only `key`, `build` or `publish`; `build` needs no private key
  --no-trial          do not let a virtual machine update from the last version first
  --dev               take the build of the tests, with uncommitted changes; for trying this command

Without a change it only signs the feed for another 30 days. Run it each day: see docs/operate/feed.md.",
    },
    Verb {
        name: "audit",
        usage: "[ARGUMENTS]",
        about: "Check Cargo.lock for security advisories",
        more: "\
Runs cargo-audit with these arguments, and builds it into target/tools if you lack it. The advisories in the table of
SECURITY.md are accepted.",
    },
];

/// Returns a list of all verbs, with one line each.
pub(crate) fn overview() -> String {
    let widest = VERBS.iter().map(|verb| verb.name.len()).max().unwrap_or(0);
    let line = |verb: &Verb| format!("  {:widest$}  {}", verb.name, verb.about);
    let lines: Vec<_> = VERBS.iter().map(line).collect();
    format!(
        "Usage: cargo xtask VERB\n\n{}\n\n`cargo xtask VERB --help` says more. \
         Debian's packages come from this host's mirror, or from Debian's default;\n\
         `--debian-mirror URL[,SECURITY_URL]` after any verb names another one.",
        lines.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_verb_has_a_summary_and_details() {
        let overview = overview();
        for verb in VERBS {
            assert!(overview.contains(verb.about), "{}", verb.name);
            assert!(verb.help().contains(verb.name), "{}", verb.name);
            assert!(!verb.more.is_empty(), "{}", verb.name);
        }
    }
}
