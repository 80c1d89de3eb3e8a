//! Sources of mounts: where they are on the machine, and what they get from the user's files.

use super::*;

#[test]
fn data_that_must_exist_is_external() {
    let bind = |source: &str, creates| {
        format!(
            "{{type: bind, source: {source}, target: /{source}, bind: {{create_host_path: {creates}}}}}"
        )
    };
    let binds = [
        bind("/srv/a", false),
        bind("/srv/b", true),
        bind("./none", false),
        bind("./here", false),
        bind("/dev/x", false),
    ];
    let text = format!(
        "services: {{a: {{image: a, volumes: [x:/x, y:/y, z:/z, {}]}}}}\n\
         volumes: {{x: {{external: true}}, y: {{external: {{name: old}}}}, z: {{external: false}}}}",
        binds.join(", ")
    );
    let stack = stack_of(Request::default(), &[("c.yaml", &text), ("here/file", "")]);

    has_all(&texts(&stack)[0], &["test -e /srv/a\n", "test -e /dev/x\n"]);
    assert!(stack.services[0].external.iter().eq([
        "/srv/a",
        "/var/lib/fleet/data/shop/none",
        "old",
        "x"
    ]));
}

#[test]
fn only_writer_of_a_share_is_fenced() {
    let is_fenced = |kind: &str, keys: &str| {
        let text = format!(
            "services: {{a: {{image: a, {keys}}}}}\nvolumes: {{v: {{driver_opts: {{type: {kind}}}}}}}"
        );
        texts(&stack_of(Request::default(), &[("c.yaml", &text)]))[0].contains("\nFence=true\n")
    };
    assert!(["nfs", "nfs4", "cifs"].iter().all(|kind| is_fenced(kind, "volumes: [v:/v]")));
    assert!(!is_fenced("tmpfs", "volumes: [v:/v]"));
    for keys in [
        "volumes: ['v:/v:ro']",
        "volumes: [v:/v], scale: 2",
        "volumes: [v:/v, /srv/a:/a]",
        "volumes: [v:/v], x-service: {Job: true}",
    ] {
        assert!(!is_fenced("nfs", keys), "{keys}");
    }
}
