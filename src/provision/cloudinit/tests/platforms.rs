//! Runs on platforms with drives or busy services, and with several sources on one machine.

use std::fs;

use tokio::time::Instant;

use super::{CONFIG, Lab, MOCK, NOTHING, SUCCESS, service, split};
use crate::cloudinit::fetch::mock::{MockResponse, SILENCE};
use crate::cloudinit::run::{dry_run, run};
use crate::cloudinit::sources::{Cloud, Source};
use crate::wire::network::NetworkKind;
use crate::wire::ssh_keys::tests::{ED25519, OTHER};

const MAC: &str = "52:54:00:00:00:01";

#[expect(clippy::unnecessary_wraps, reason = "`None` is no answer")]
fn ok(text: &str) -> MockResponse {
    Some((200, text.to_owned().leak()))
}

/// Returns a machine whose service has these answers, by the end of each request. All else is missing.
fn lab(answers: &[(&str, &[MockResponse])]) -> Lab {
    let requests: Vec<_> = answers
        .iter()
        .map(|(end, _)| {
            end.split_once('|')
                .map_or(format!("{MOCK}{end}"), |(method, end)| format!("{method} {MOCK}{end}"))
        })
        .collect();
    let mut all: Vec<_> =
        requests.iter().zip(answers).map(|(request, (_, row))| (&**request, *row)).collect();
    all.push(("*", &[Some((404, ""))]));
    let lab = Lab::with_network(&all).with_programs().ships(&["systemd-networkd.service"]);
    lab.put("/sys/class/net/ens3/address", MAC);
    lab.put("/sys/class/net/ens3/device", "");
    lab
}

async fn boot(lab: &mut Lab, source: Source) -> (Option<String>, Vec<String>) {
    let mut options = lab.options(vec![source]);
    options.network = Some(NetworkKind::Auto);
    split(run(&options, &lab.machine(), &mut lab.console).await.unwrap())
}

fn sorted_keys(lab: &Lab) -> Vec<String> {
    let mut keys = lab.keys("core");
    keys.sort_by_key(|key| key != ED25519);
    keys
}

fn base64(text: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(text)
}

#[tokio::test(start_paused = true)]
async fn owner_keeps_key_and_name_in_either_order() {
    for is_owner_first in [true, false] {
        let mut lab = lab(&[]);
        let own = lab.user_data(
            format!("#cloud-config\nhostname: own\nssh_authorized_keys: [{ED25519}]").as_bytes(),
        );
        let cloud = lab.drive(
            None,
            Some(&format!(r#"{{"hostname": "cloud", "public_keys": {{"a": "{OTHER}"}}}}"#)),
        );
        let order = if is_owner_first { [&own, &cloud] } else { [&cloud, &own] };
        for source in [order, order].concat() {
            assert_eq!(boot(&mut lab, source.clone()).await, NOTHING);
        }
        assert_eq!(
            (lab.hostname(), sorted_keys(&lab)),
            ("own".into(), vec![ED25519.into(), OTHER.into()])
        );
        assert_eq!(lab.apply(b"#cloud-config\nwrite_files: [{path: /a}]").await, NOTHING);
        assert_eq!(boot(&mut lab, cloud).await, NOTHING);
        assert_eq!((lab.hostname(), sorted_keys(&lab)), ("cloud".into(), vec![OTHER.into()]));
    }
}

#[tokio::test(start_paused = true)]
async fn drives_that_disagree_are_named() {
    let mut lab = lab(&[]);
    let links = "/run/udev/links/disk\\x2fby-label\\x2fcidata";
    lab.put("/cidata/meta-data", "local-hostname: two");
    lab.put(&format!("{links}/b8:0"), "");
    lab.put(&format!("{links}/b8:16"), "");
    let first = lab.drive(None, Some(r#"{"hostname": "one"}"#));
    let second = Source::NoCloud(lab.at("/cidata"));
    assert_eq!(boot(&mut lab, first).await, NOTHING);
    assert_eq!(
        boot(&mut lab, second).await.1,
        ["2 drives have the label `cidata`, and only one of them is read"]
    );
    assert!(
        lab.console().contains("names this machine `one`, and cloud-init drive"),
        "{}",
        lab.console()
    );
}

#[tokio::test(start_paused = true)]
async fn cidata_sets_up_the_network_of_cards_that_exist() {
    for (mac, address, failures) in [(MAC, "192.0.2.5", 0), ("52:54:00:00:00:02", "192.0.2.11", 1)]
    {
        let mut lab = lab(&[]);
        let network = format!(
            "version: 2\nethernets: {{a: {{match: {{macaddress: '{mac}'}}, addresses: [192.0.2.5/24], \
             gateway4: 192.0.2.1}}}}"
        );
        let data = format!("instance-id: a\nlocal-hostname: web\npublic-keys: [{ED25519}]");
        lab.put("/cidata/user-data", CONFIG.replace("$public_ipv4 ", ""));
        lab.put("/cidata/meta-data", data);
        lab.put("/cidata/network-config", network);
        let drive = Source::NoCloud(lab.at("/cidata"));
        let (_, failed) = boot(&mut lab, drive).await;
        let sentence = format!(
            "the network data names the interface {mac}, but this machine has ens3 ({MAC})"
        );
        assert_eq!(failed, vec![sentence; failures]);
        assert_eq!((lab.hostname(), lab.keys("core")), ("web".into(), vec![ED25519.into()]));
        assert_eq!(lab.text("/etc/at"), address);
        assert!(
            lab.text("/run/systemd/network/yy-00-match0.network").contains("Address=192.0.2.5/24")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn drive_of_digitalocean_has_both_addresses() {
    let mut lab = lab(&[]);
    let card = |address| {
        format!(
            r#"[{{"mac": "{MAC}", "ipv4": {{"ip_address": "{address}", "netmask": "255.255.0.0"}}}}]"#
        )
    };
    let private = card("10.132.0.5").replace(":01", ":02");
    let droplet = format!(
        r#"{{"hostname": "web", "interfaces": {{"public": {}, "private": {private}}}}}"#,
        card("192.0.2.5")
    );
    lab.put("/drive/digitalocean_meta_data.json", droplet);
    lab.put("/sys/class/net/ens4/address", MAC.replace(":01", ":02"));
    lab.put("/sys/class/net/ens4/device", "");
    let drive = lab.drive(Some(CONFIG), Some("{}"));
    assert_eq!(boot(&mut lab, drive).await, NOTHING);
    assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.132.0.5");
}

#[tokio::test(start_paused = true)]
async fn hetzner_has_yaml_and_may_encode_user_data() {
    let server = format!(
        "hostname: web\ninstance-id: 42\npublic-ipv4: 192.0.2.5\npublic-keys:\n- {ED25519}\n\
         network-config:\n  version: 1\n  \
         config:\n  - {{type: physical, name: eth0, mac_address: {MAC}, subnets: [{{type: dhcp}}, \
         {{address: '2001:db8::1/64', gateway: 'fe80::1', ipv6: true}}]}}\n"
    );
    for user_data in [CONFIG, &base64(CONFIG)] {
        let mut lab = lab(&[
            ("hetzner/v1/metadata", &[ok(&server)]),
            ("hetzner/v1/metadata/private-networks", &[Some((429, "")), ok("- ip: 10.0.0.2\n")]),
            ("hetzner/v1/userdata", &[ok(user_data)]),
        ]);
        assert_eq!(boot(&mut lab, service(Cloud::Hetzner)).await, NOTHING);
        assert_eq!((lab.hostname(), lab.keys("core")), ("web".into(), vec![ED25519.into()]));
        assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.2");
        assert!(lab.text("/etc/environment").contains("COREOS_PUBLIC_IPV6=2001:db8::1\n"));
    }
}

#[tokio::test(start_paused = true)]
async fn azure_hears_ready_and_the_custom_data_outlasts_the_cd() {
    const HEADERS: &str = "x-ms-version: 2012-11-30 x-ms-agent-name: corebox";
    let instance = serde_json::json!({
        "compute": {
            "vmId": "1-a", "osProfile": {"computerName": "web"},
            "publicKeys": [{"keyData": format!("{ED25519}\r\n")}],
        },
        "network": {"interface": [{"ipv4": {"ipAddress": [{"privateIpAddress": "10.0.0.5", "publicIpAddress": ""}]}}]},
    });
    let goal = "<GoalState><Incarnation>3</Incarnation><Container><ContainerId>c</ContainerId><RoleInstanceList>\
                <RoleInstance><InstanceId>i._web</InstanceId></RoleInstance></RoleInstanceList>\
                </Container></GoalState>";
    let report = format!(
        "POST|machine?comp=health {HEADERS} <?xml version=\"1.0\" \
         encoding=\"utf-8\"?><Health><GoalStateIncarnation>3</GoalStateIncarnation><Container>\
         <ContainerId>c</ContainerId>\
         <RoleInstanceList><Role><InstanceId>i._web</InstanceId><Health><State>Ready</State></Health></Role>\
         </RoleInstanceList></Container></Health>"
    );
    let mut lab = lab(&[
        (
            "metadata/instance?api-version=2021-02-01 metadata: true",
            &[Some((410, "")), ok(&instance.to_string())],
        ),
        (
            "metadata/loadbalancer?api-version=2020-10-01 metadata: true",
            &[ok(
                r#"{"loadbalancer": {"publicIpAddresses": [{"frontendIpAddress": "192.0.2.5"}]}}"#,
            )],
        ),
        (&format!("machine?comp=goalstate {HEADERS}"), &[ok(goal)]),
        (&report, &[Some((500, "")), ok("")]),
    ]);
    lab.put("/dev/sr0", "");
    let root = lab.machine().root;
    lab.host.install("umount", |_| Ok(SUCCESS));
    lab.host.install("mount", move |program| {
        let place = root.at(program.arguments.last().unwrap());
        fs::create_dir_all(&place)?;
        fs::write(
            place.join("ovf-env.xml"),
            format!("<a:Set><a:CustomData>{}</a:CustomData></a:Set>", base64(CONFIG)),
        )?;
        Ok(SUCCESS)
    });
    let reports = |lab: &Lab| {
        lab.fetch.requests().iter().filter(|request| request.starts_with("POST")).count()
    };
    dry_run(&lab.options(vec![service(Cloud::Azure)]), &lab.machine(), &mut Vec::new())
        .await
        .unwrap();
    assert!(reports(&lab) == 0 && !lab.at("/var/lib/corebox/azure").exists());
    for expected in [2, 3] {
        assert_eq!(boot(&mut lab, service(Cloud::Azure)).await, NOTHING);
        assert_eq!((lab.hostname(), lab.keys("core")), ("web".into(), vec![ED25519.into()]));
        assert_eq!((lab.text("/etc/at"), reports(&lab)), ("192.0.2.5 10.0.0.5".into(), expected));
        fs::remove_file(lab.at("/etc/at")).unwrap();
        fs::remove_file(lab.at("/dev/sr0")).ok();
    }
}

#[tokio::test(start_paused = true)]
async fn guestinfo_and_fw_cfg_have_user_data() {
    let mut lab = lab(&[]);
    let network =
        "{version: 2, ethernets: {ens3: {addresses: [192.0.2.5/24], gateway4: 192.0.2.1}}}";
    let data = format!(
        "local-hostname: web\npublic-keys-data: {ED25519}\nnetwork: {}\nnetwork.encoding: b64",
        base64(network)
    );
    let variables =
        [("userdata", base64(CONFIG)), ("userdata.encoding", "base64".into()), ("metadata", data)];
    lab.host.set_guestinfo(variables.map(|(name, value)| (name.to_owned(), value)).into());
    assert_eq!(boot(&mut lab, Source::Guestinfo).await, NOTHING);
    assert_eq!((lab.hostname(), lab.keys("core")), ("web".into(), vec![ED25519.into()]));
    assert_eq!(lab.text("/etc/at"), "192.0.2.5 192.0.2.5");
    let passed = "/sys/firmware/qemu_fw_cfg/by_name/opt/com.coreos/config/raw";
    lab.put(passed, "#cloud-config\nhostname: passed");
    assert_eq!(boot(&mut lab, Source::FwCfg).await, NOTHING);
    assert_eq!(lab.hostname(), "passed");
}

#[tokio::test(start_paused = true)]
async fn refusal_is_never_taken_for_none() {
    let config = ok("#cloud-config\nhostname: web");
    let root = ("2009-04-04/", &[ok("")][..]);
    let mut busy =
        lab(&[root, ("2009-04-04/user-data", &[Some((401, "")), Some((429, "")), config])]);
    assert_eq!(boot(&mut busy, service(Cloud::Ec2)).await, NOTHING);
    assert_eq!(busy.hostname(), "web");
    let mut closed = lab(&[root, ("2009-04-04/user-data", &[Some((401, ""))])]);
    assert!(
        boot(&mut closed, service(Cloud::Ec2))
            .await
            .0
            .unwrap()
            .ends_with("refuses the request with status 401")
    );
}

#[tokio::test(start_paused = true)]
async fn google_has_older_attributes_and_blocks_in_doubt() {
    let [own, shared] = [ED25519, OTHER].map(|key| ok(&format!("ada:{key}")));
    let missing = Some((404, ""));
    for (old, blocked, expected) in [
        (own, missing, &[ED25519][..]),
        (missing, missing, &[OTHER]),
        (missing, Some((403, "")), &[]),
    ] {
        let answers = [
            ("", ok("")),
            ("instance/attributes/user-data", ok(&base64("#cloud-config\nhostname: web"))),
            ("instance/attributes/user-data-encoding", ok("base64")),
            ("instance/attributes/sshKeys", old),
            ("instance/attributes/block-project-ssh-keys", blocked),
            ("project/attributes/sshKeys", shared),
        ];
        let answers = answers.map(|(path, answer)| {
            (format!("computeMetadata/v1/{path} metadata-flavor: Google"), [answer])
        });
        let mut lab = lab(&answers.each_ref().map(|(path, row)| (&**path, &row[..])));
        assert_eq!(
            boot(&mut lab, service(Cloud::Google)).await.1.len(),
            usize::from(blocked != missing)
        );
        assert_eq!(lab.hostname(), "web");
        assert_eq!(lab.keys("core"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_url_is_named_on_the_console() {
    let mut lab = Lab::with_network(&[(MOCK, &[SILENCE])]);
    lab.run(vec![Source::Url(MOCK.to_owned())]).await.unwrap_err();
    let expected =
        format!("coreos-cloudinit: no source was there within 300s: url `{MOCK}` (no answer from");
    assert!(lab.console().starts_with(&expected), "{}", lab.console());
}

#[tokio::test(start_paused = true)]
async fn files_do_not_wait_for_github() {
    let mut lab = Lab::with_network(&[("*", &[None])]).with_programs();
    let begun = Instant::now();
    let file = lab.at("/etc/a");
    let config = "#cloud-config\nwrite_files: [{path: /etc/a}]\nusers:\n\
                  - {name: a, coreos-ssh-import-github: a}\n- {name: b, coreos-ssh-import-github: b}";
    let early = async {
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        file.exists()
    };
    let ((_, failures), is_written) = tokio::join!(lab.apply(config.as_bytes()), early);
    assert!(is_written && failures.len() == 2 && begun.elapsed().as_secs() < 50, "{failures:?}");
}
