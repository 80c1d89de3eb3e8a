//! `corebox machine install` with an `ssh` that plays a server, and breaks the connection at any call.

use testbed::operator::Operator;

/// It notes each call in `calls`, and breaks the one with the number in `break`, before or after its effect.
const SSH: &str = r#"#!/bin/bash
case " $* " in
    *' -G '*) echo hostname 127.0.0.1; echo identityfile ~/.ssh/${KEY:-id_ed25519}; exit ;;
    *' -O '*) exit ;;
esac
cd; system=$(cat system); read -r broken when < break
if [ $system = rebooting ]; then echo old > system; exit 255; fi
if [[ $* == *User=core* ]]; then expected=new; else expected=old; fi
if [ $system = old ] && [ $expected = new ] || { [ $system != old ] && [ $expected = old ]; }; then
    echo 'REMOTE HOST IDENTIFICATION HAS CHANGED' >&2; exit 255
fi

step=$(grep -o '# step: [a-z]*' <<< "${!#}" | head -n 1 | cut -d ' ' -f 3)
echo >> count; [ "$(wc -l < count)" = $broken ] || when=never
[ $when != before ] || exit 255
[ $step != put ] || { step="put $(grep -o "'/[a-z]*/[^' ]*' '[0-9a-f]*'$" <<< "${!#}" | cut -d "'" -f 2)"; cat >> received-$system; }
echo "$system $step" >> calls
case "$system $step" in
    'old switch') echo ${AFTER_SWITCH:-memory} > system ;;
    'memory begin') echo disk > system ;;
    'old survey') cat survey ;;
    'memory survey') sed 's/^options=/&corebox.unproved /' survey ;;
    'disk survey') sed 's/^configured=/&yes/' survey ;;
    'disk state') echo @@joined 0123456789abcdef0123456789abcdef ;;
esac
[ $when != after ] || exit 255
"#;
const PREPARE: &str =
    "chmod +x bin/ssh; echo old > system; mkdir .ssh release; touch calls received-old
    ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; corebox cluster new shop --members 127.0.0.1
    cd release; for name in corebox vmlinuz corebox-pxe.initrd cmdline; do echo $name > $name; done
    sha256sum * > SHA256SUMS";
const INSTALL: &str = "corebox machine install root@server --release release";

/// Returns the computer of an owner whose connection breaks as `mishap` says.
fn owner(mishap: &str) -> (tempfile::TempDir, Operator) {
    let home = tempfile::tempdir().unwrap();
    let operator = Operator::at(home.path()).unwrap();
    let survey = include_str!("../../inputs/survey.txt");
    for (name, text) in [("bin/ssh", SSH), ("survey", survey), ("break", &format!("{mishap}\n"))] {
        std::fs::write(home.path().join(name), text).unwrap();
    }
    operator.run(PREPARE).unwrap();
    (home, operator)
}

/// Installs the server with two runs at most, checks the order of its calls, and returns their number.
fn installs(mishap: &str) -> usize {
    let (_home, operator) = owner(mishap);
    let printed = operator.run(&format!("{INSTALL} --yes || {INSTALL} --yes")).unwrap();
    assert!(printed.ends_with("root@server is in the cluster.\n"), "{mishap}: {printed}");

    let calls = operator.run("cat calls").unwrap();
    let (unproved, _) = calls.split_once("memory prove").unwrap();
    let is_harmless = |call: &str| {
        let steps = [" survey", " switch", " unstage", " greet"];
        call.starts_with("old put /var/lib/corebox-install/")
            || steps.iter().any(|step| call.ends_with(step))
    };
    assert!(unproved.lines().all(is_harmless), "{mishap}: {calls}");
    assert_eq!(calls.matches(" begin").count(), 1, "{mishap}: {calls}");

    let secret = operator.secret("tls-secret").unwrap();
    let holders = operator.run(&format!("grep -laF -e '{secret}' received-*")).unwrap();
    assert_eq!(holders, "received-memory\n");
    calls.lines().count()
}

#[test]
fn second_run_finishes_wherever_the_connection_breaks() {
    let calls = installs("0 never");
    std::thread::scope(|threads| {
        for (call, when) in (1..=calls).flat_map(|call| [(call, "before"), (call, "after")]) {
            threads.spawn(move || installs(&format!("{call} {when}")));
        }
    });
}

#[test]
fn return_of_the_old_system_names_the_way_without_kexec() {
    let (_home, operator) = owner("0 never");
    let why = operator.refused(&format!("AFTER_SWITCH=rebooting {INSTALL} --yes")).unwrap();
    assert!(why.contains("the old system is back") && why.contains("--no-kexec"), "{why}");
}

#[test]
fn only_a_survey_runs_without_consent() {
    let (_home, operator) = owner("0 never");
    let plan = operator.run(&format!("{INSTALL} --plan")).unwrap();
    assert!(plan.contains("the member 127.0.0.1") && plan.contains("ERASES   /dev/vda"), "{plan}");

    operator
        .run("corebox cluster new other --members 192.0.2.1; corebox context use shop")
        .unwrap();
    let as_worker = |slip: &str| {
        format!(
            "mkdir -p far; cp -r shop far; sed -i s/127.0.0.1/127.0.0.9/ far/shop/member.yml
            {slip} far/shop/worker.yml; {INSTALL} --yes --directory far/shop"
        )
    };
    for (script, words) in [
        (INSTALL.to_owned(), "--yes"),
        (format!("{INSTALL} --yes root@alias"), "named twice"),
        (format!("{INSTALL} --yes --disk /dev/sdz"), "none of its disks"),
        (
            format!("ssh-keygen -q -N '' -t ecdsa -f .ssh/other; KEY=other {INSTALL} --yes"),
            "offers no key",
        ),
        (as_worker(": >"), "no valid section `join`"),
        (as_worker("cp other/worker.yml"), "a token of another cluster"),
        (format!("echo >> release/vmlinuz; {INSTALL} --yes"), "does not have its sum"),
    ] {
        let why = operator.refused(&script).unwrap();
        assert!(why.contains(words), "{why}");
    }
    assert_eq!(operator.run("sort -u calls").unwrap(), "old survey\n");
}

#[test]
fn server_gets_the_release_of_its_board() {
    let (_home, operator) = owner("0 never");
    let becomes = |cpu: &str| {
        format!("sed -i 's/^arch=.*/arch={cpu}/; s/^uefi=.*/uefi=yes/' survey; {INSTALL} --yes")
    };
    let for_amd64 = r"printf '\177ELF%14s>\0' > release/corebox; cd release; touch kexec.tar; rm SHA256SUMS
        sha256sum * > SHA256SUMS; cd";
    operator.run(for_amd64).unwrap();

    for (cpu, words) in
        [("riscv64", "its CPU is riscv64"), ("aarch64", "`cargo xtask dist --boards arm64`")]
    {
        let why = operator.refused(&becomes(cpu)).unwrap();
        assert!(why.contains(words), "{why}");
    }
    assert_eq!(operator.run("sort -u calls").unwrap(), "old survey\n");

    let for_arm64 = r"mkdir arm64; cd arm64; cp ../release/[cvk]* .; printf '\177ELF%14s\267\0' > corebox
        sha256sum * > SHA256SUMS; cd; mv arm64 release";
    operator
        .run(&format!("{for_arm64}; {}; grep put.*/kexec.tar calls", becomes("aarch64")))
        .unwrap();
}
