//! Runs with a mock of each cloud, as the cloud documents its service, and with errors.

use std::fs;
use std::io::{Read as _, Write as _};

use super::{CONFIG, Lab, MOCK, NOTHING, service, split};
use crate::cloudinit::fetch::mock::{MockResponse, SILENCE};
use crate::cloudinit::run::run;
use crate::cloudinit::sources::{Cloud, Source};
use crate::wire::network::NetworkKind;
use crate::wire::ssh_keys::tests::{ED25519, OTHER};
use base::tasks::thread;

/// Returns the keys that were installed for `core`.
fn keys(lab: &Lab) -> Vec<String> {
    let ran = lab.ran();
    let set = ran.iter().find_map(|words| words.strip_prefix("update-ssh-keys -u core -a coreos-"));
    let set = set.and_then(|words| words.strip_circumfix("cloudinit <", '>'));
    set.unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Returns the responses of EC2 to requests with `token`.
fn ec2(token: &str) -> [(String, &'static str); 8] {
    let answers = [
        ("", "meta-data\nuser-data\n"),
        ("user-data", CONFIG),
        ("meta-data/public-keys", "0=ada's\nodd\n1=bo"),
        ("meta-data/public-keys/0/openssh-key", ED25519),
        ("meta-data/public-keys/1/openssh-key", OTHER),
        ("meta-data/hostname", "ip-10-0-0-5.example ip-10-0-0-5.internal"),
        ("meta-data/local-ipv4", "10.0.0.5"),
        ("meta-data/public-ipv4", "192.0.2.5"),
    ];
    answers.map(|(path, text)| (format!("{MOCK}2009-04-04/{path}{token}"), text))
}

/// Returns a machine whose service has these texts, unless `more` has another response. All else is missing.
fn lab(texts: &[(String, &'static str)], more: &[(&str, &[MockResponse])]) -> Lab {
    let found: Vec<_> =
        texts.iter().map(|(request, text)| (request, [Some((200, *text))])).collect();
    let mut all: Vec<_> = found.iter().map(|(request, row)| (request.as_str(), &row[..])).collect();
    all.extend(more);
    all.push(("*", &[Some((404, "not found"))]));
    Lab::with_network(&all)
}

/// Returns a machine on GCE whose service has these texts, by path.
fn google(texts: &[(&str, &'static str)]) -> Lab {
    // The service refuses requests without this header.
    let request = |path: &str| format!("{MOCK}computeMetadata/v1/{path} metadata-flavor: Google");
    let texts: Vec<_> = texts.iter().map(|&(path, text)| (request(path), text)).collect();
    lab(&texts, &[])
}

fn set_guestinfo(lab: &Lab, variables: &[(&str, &str)]) {
    let owned = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    lab.host.set_guestinfo(owned.collect());
}

#[tokio::test(start_paused = true)]
async fn ec2_token_is_optional() {
    let question = "PUT http://127.0.0.1:1/latest/api/token \
                    x-aws-ec2-metadata-token-ttl-seconds: 21600";
    for (token, reply) in [
        (" x-aws-ec2-metadata-token: secret", Some((200, "secret\n"))),
        ("", Some((404, "not found"))),
        ("", Some((405, ""))),
        ("", SILENCE),
        ("", None),
    ] {
        let mut lab = lab(&ec2(token), &[(question, &[reply])]);
        assert_eq!(lab.apply_from(service(Cloud::Ec2)).await, NOTHING, "{reply:?}");
        assert_eq!(lab.hostname(), "ip-10-0-0-5.example");
        assert_eq!(keys(&lab), [ED25519, OTHER]);
        assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5");
        let environment = lab.text("/etc/environment");
        assert_eq!(environment, "COREOS_PRIVATE_IPV4=10.0.0.5\nCOREOS_PUBLIC_IPV4=192.0.2.5\n");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_part_of_metadata_does_not_affect_the_rest() {
    let hostname = "http://127.0.0.1:1/2009-04-04/meta-data/hostname";
    let first_key = "http://127.0.0.1:1/2009-04-04/meta-data/public-keys/0/openssh-key";
    for (answer, why) in [
        (Some((500, "")), "no answer from `http"),
        (SILENCE, "`http://127.0.0.1:1/2009-04-04/meta-data/"),
        (Some((302, "http://127.0.0.1:1/2009-04-04/")), ""),
        (Some((302, hostname)), "`http://127.0.0.1:1/2009-04-04/meta-data/hostname` redirects to"),
    ] {
        let mut lab = lab(&ec2(""), &[(hostname, &[answer]), (first_key, &[answer])]);
        let (refused, failures) = lab.apply_from(service(Cloud::Ec2)).await;
        assert_eq!(refused, None);
        let named = failures.iter().all(|failure| failure.starts_with(why));
        assert!(named && failures.is_empty() == why.is_empty(), "{failures:?}");
        assert_eq!(keys(&lab), [OTHER], "{answer:?}");
        assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5", "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_installed_without_readable_user_data() {
    let user_data = "http://127.0.0.1:1/2009-04-04/user-data";
    for answer in [Some((503, "")), SILENCE, Some((200, "\u{1}\u{2}"))] {
        let mut lab = lab(&ec2(""), &[(user_data, &[answer])]);
        let (refused, _) = lab.apply_from(service(Cloud::Ec2)).await;
        assert!(refused.is_some(), "{answer:?}");
        assert_eq!(keys(&lab), [ED25519, OTHER]);
        assert_eq!(lab.hostname(), "ip-10-0-0-5.example");
    }
}

#[tokio::test(start_paused = true)]
async fn google_instance_may_block_the_keys_of_its_project() {
    for (blocked, expected) in [("FALSE", &[ED25519, OTHER][..]), ("TRUE", &[ED25519])] {
        let mut lab = google(&[
            ("", "instance/\n"),
            ("instance/attributes/user-data", CONFIG),
            ("instance/attributes/ssh-keys", format!("ada:{ED25519}\n").leak()),
            ("instance/attributes/block-project-ssh-keys", blocked),
            ("project/attributes/ssh-keys", format!("bo:{OTHER}\n").leak()),
            ("instance/hostname", "web.c.example.internal"),
            ("instance/network-interfaces/0/ip", "10.0.0.5"),
            ("instance/network-interfaces/0/access-configs/0/external-ip", "192.0.2.5"),
        ]);
        assert_eq!(lab.apply_from(service(Cloud::Google)).await, NOTHING);
        assert_eq!(lab.hostname(), "web.c.example.internal");
        assert_eq!(keys(&lab), expected);
        assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5");
    }
}

#[tokio::test(start_paused = true)]
async fn os_login_leaves_only_keys_that_are_installed() {
    for (own, installed, expected) in
        [("", "", &[][..]), ("", ED25519, &[ED25519]), ("FALSE", "", &[ED25519, OTHER])]
    {
        let mut lab = google(&[
            ("", "instance/\n"),
            ("instance/attributes/enable-oslogin", own),
            ("project/attributes/enable-oslogin", "TRUE"),
            ("project/attributes/ssh-keys", format!("ada:{ED25519}\nbo:{OTHER}\n").leak()),
        ]);
        lab.host.write("/etc/passwd", b"core:x:500:500::/home/core:/bin/sh\n");
        lab.put("/home/core/.ssh/authorized_keys", installed);
        assert_eq!(lab.apply_from(service(Cloud::Google)).await, NOTHING);
        assert_eq!(keys(&lab), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn single_metadata_document_may_be_damaged() {
    let droplet = "{\"hostname\": \"web\", \"public_keys\": [\"KEY\"], \"interfaces\": {\"private\": \
        [{\"ipv4\": {\"ip_address\": \"10.0.0.5\"}}], \"public\": [{\"ipv4\": {\"ip_address\": \
        \"192.0.2.5\"}}]}}";
    let machine = "{\"hostname\": \"web\", \"ssh_keys\": [\"KEY\"], \"network\": {\"addresses\": \
        [{\"address_family\": 4, \"public\": false, \"address\": \"10.0.0.5\"}, \
        {\"address_family\": 4, \"public\": true, \"address\": \"192.0.2.5\"}]}}";
    for (cloud, root, document, user_data, json) in [
        (Cloud::DigitalOcean, "metadata/v1", "metadata/v1.json", "metadata/v1/user-data", droplet),
        (Cloud::Packet, "metadata", "metadata", "userdata", machine),
    ] {
        let json: &'static str = json.replace("KEY", ED25519).leak();
        let whole = [
            (format!("{MOCK}{root}"), "there"),
            (format!("{MOCK}{document}"), json),
            (format!("{MOCK}{user_data}"), CONFIG),
        ];
        let mut there = lab(&whole, &[]);
        assert_eq!(there.apply_from(service(cloud)).await, NOTHING);
        assert_eq!(there.hostname(), "web");
        assert_eq!(keys(&there), [ED25519]);
        assert_eq!(there.text("/etc/at"), "192.0.2.5 10.0.0.5");

        // The document ends in the middle.
        let torn = (format!("{MOCK}{document}"), &json[..40]);
        let [root, _, user_data] = whole;
        let mut torn = lab(&[root, torn, user_data], &[]);
        let (refused, failures) = torn.apply_from(service(cloud)).await;
        assert_eq!(refused, None);
        let said = format!("cannot use `{MOCK}{document}`: the metadata is not the JSON that ");
        assert!(failures[0].starts_with(&said), "{failures:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn azure_agent_provides_user_data_and_addresses() {
    let mut lab = Lab::new();
    lab.put("/waagent/CustomData", CONFIG);
    let xml = "<SharedConfig><Incarnation instance='a'/><Instances><Instance id='a' \
        address='10.0.0.5'><Endpoint loadBalancedPublicAddress='192.0.2.5:22'/></Instance>\
        </Instances></SharedConfig>";
    lab.put("/waagent/SharedConfig.xml", xml);
    lab.put("/waagent/provisioned", "");
    let folder = lab.at("/waagent");
    assert_eq!(lab.apply_from(Source::Waagent(folder)).await, NOTHING);
    assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5");
}

#[tokio::test(start_paused = true)]
async fn vmware_provides_variables_or_an_ovf_file() {
    let variables = [
        ("hostname", "web"),
        ("coreos.config.data", CONFIG),
        ("interface.0.role", "private"),
        ("interface.0.ip.0.address", "10.0.0.5/24"),
        ("interface.1.role", "public"),
        ("interface.1.ip.0.address", "192.0.2.5/24"),
    ];
    let mut lab = Lab::new();
    set_guestinfo(&lab, &variables);
    assert_eq!(lab.apply_from(Source::Guestinfo).await, NOTHING);
    assert_eq!(lab.hostname(), "web");
    assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5");

    let answers: &[MockResponse] = &[Some((200, "#cloud-config\nhostname: by-url\n"))];
    let mut lab = Lab::with_network(&[("http://127.0.0.1:1/config", answers)]);
    let path = lab.folder.path().join("ovf-env.xml");
    let xml = "<Environment><PropertySection><Property oe:key='guestinfo.coreos.config.url' \
        oe:value='http://127.0.0.1:1/config'/></PropertySection></Environment>";
    fs::write(&path, xml).unwrap();
    assert_eq!(lab.apply_from(Source::OvfEnvironment(path)).await, NOTHING);
    assert_eq!(lab.hostname(), "by-url");
}

#[tokio::test(start_paused = true)]
async fn network_comes_up_before_the_download() {
    let answers: &[MockResponse] = &[Some((200, "#cloud-config\nhostname: by-url\n"))];
    let mut lab =
        Lab::with_network(&[(MOCK, answers)]).ships(&["systemd-networkd.service", "a.service"]);
    let variables = [
        ("coreos.config.url", MOCK),
        ("interface.0.name", "eth0"),
        ("interface.0.ip.0.address", "10.0.0.5/24"),
    ];
    set_guestinfo(&lab, &variables);
    let mut options = lab.options(vec![Source::Guestinfo]);
    options.network = Some(NetworkKind::Vmware);
    let machine = lab.machine();
    assert_eq!(split(run(&options, &machine, &mut lab.console).await.unwrap()), NOTHING);
    assert_eq!(lab.systemd.log()[0], "restart systemd-networkd.service");
    let file = lab.text("/run/systemd/network/00-eth0.network");
    assert!(file.contains("Address=10.0.0.5/24"), "{file}");
    assert_eq!(lab.hostname(), "by-url");

    let restarts = || lab.systemd.log().iter().filter(|call| call.starts_with("restart")).count();
    let mut console = Vec::new();
    for (address, expected) in [("10.0.0.5/24", 1), ("10.0.0.6/24", 2), ("10.0.0.6/24", 2)] {
        let changed = [variables[0], variables[1], ("interface.0.ip.0.address", address)];
        set_guestinfo(&lab, &changed);
        assert_eq!(split(run(&options, &machine, &mut console).await.unwrap()), NOTHING);
        assert_eq!(restarts(), expected, "only for a new network");
    }

    set_guestinfo(&lab, &[("interface.0.dhcp", "perhaps")]);
    let (refused, failures) = split(run(&options, &machine, &mut lab.console).await.unwrap());
    assert_eq!((refused, failures.len()), (None, 1));
    assert!(failures[0].starts_with("the network is left as it is: "), "{failures:?}");
}

#[tokio::test(start_paused = true)]
async fn guestinfo_needs_vmware() {
    let error = Lab::new().run(vec![Source::Guestinfo]).await.unwrap_err();
    assert_eq!(error.to_string(), "no source has user-data: this machine does not run on VMware");
}

#[tokio::test]
async fn cloudsigma_sends_its_context_over_a_serial_port() {
    use std::os::unix::fs::symlink;

    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

    let mut lab = Lab::new();
    for (path, text) in [
        ("/sys/class/dmi/id/product_name", "CloudSigma\n"),
        ("/sys/class/net/eth1/address", "22:a1:1f:c2:f5:3d\n"),
        ("/sys/class/net/eth1/ifindex", "3\n"),
        ("/run/systemd/netif/leases/3", "# private\nADDRESS=10.0.0.5\nNETMASK=255.255.255.0\n"),
    ] {
        lab.put(path, text);
    }
    let hypervisor = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&hypervisor).unwrap();
    unlockpt(&hypervisor).unwrap();
    let port = ptsname(&hypervisor, Vec::new()).unwrap();
    fs::create_dir_all(lab.at("/dev")).unwrap();
    symlink(port.to_str().unwrap(), lab.at("/dev/ttyS1")).unwrap();
    let mut hypervisor = fs::File::from(hypervisor);
    let answering = thread("hypervisor", move || {
        let mut question = [0; 4];
        hypervisor.read_exact(&mut question).unwrap();
        assert_eq!(&question, b"<\n\n>");
        let context = serde_json::json!({
            "name": "web",
            "meta": { "ssh_public_key": ED25519, "cloudinit-user-data": CONFIG },
            "nics": [
                { "ip_v4_conf": { "ip": { "uuid": "192.0.2.5" } }, "vlan": null },
                { "mac": "22:a1:1f:c2:f5:3d", "vlan": { "uuid": "x" } },
            ],
        });
        hypervisor.write_all(format!("{context}\u{4}").as_bytes()).unwrap();
        hypervisor
    });
    assert_eq!(lab.apply_from(Source::CloudSigma).await, NOTHING);
    answering.unwrap().join().unwrap();
    assert_eq!(lab.hostname(), "web");
    assert_eq!(keys(&lab), [ED25519]);
    assert_eq!(lab.text("/etc/at"), "192.0.2.5 10.0.0.5");
}
