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
