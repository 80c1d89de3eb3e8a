//! Data that is lost, old or in doubt, transfers, and the checks before a deploy.

use super::sites::{Disk, Sites};
use super::*;

const ONE: &str = "shop_one";
pub(super) const DB: &str = "db: {image: db, volumes: [one:/data], x-service: {HealthyAfter: 1s}}";

async fn with_database() -> Sites {
    let sites = Sites::new(3).await;
    expect(sites.deploy("", DB).await, 0, "The data `shop_one` is new");
    sites.pass(3).await;
    assert_eq!(sites.writers(ONE), [0]);
    sites
}

#[track_caller]
pub(super) fn expect((exit, said): (u8, String), wanted: u8, part: &str) {
    assert!(exit == wanted && said.contains(part), "exit code {exit}, and no {part:?} in\n{said}");
}

/// Moves the data to a machine, as `export` and `import` do.
async fn move_to(sites: &Sites, at: usize) {
    let files = sites.starts.lock().last().unwrap().written;
    assert!(sites.begin_transfer(ONE).await);
    sites.all[at].put(ONE, Some(files));
    assert!(sites.end_transfer(ONE, &sites.all[at].id).await);

    sites.pass(5).await;
    assert_eq!(sites.writers(ONE), [at]);
}

fn last_found(sites: &Sites) -> Option<u64> {
    sites.starts.lock().last().unwrap().found
}

#[tokio::test(start_paused = true)]
async fn removed_volume_stops_the_start_until_it_is_forgotten() {
    let mut sites = with_database().await;
    sites.cut_power(0).await;
    sites.all[0].put(ONE, None);
    sites.boot(0, &[]);
    sites.pass(30).await;

    assert_eq!(sites.start_count(), 1);
    let missing = "the data `shop_one` on the machine m1 is missing";
    expect(sites.fleetctl("why --lines 0 db.shop@1").await, 0, missing);
    expect(sites.fleetctl("data export shop_one").await, 1, missing);
    expect(sites.deploy("", &DB.replace("1s", "2s")).await, 1, missing);

    expect(sites.fleetctl("data forget --yes shop_one").await, 0, "Forgot shop_one\n");
    sites.pass(5).await;
    assert_eq!((sites.start_count(), last_found(&sites)), (2, None));
}

#[tokio::test(start_paused = true)]
async fn restored_store_waits_for_the_choice_between_two_copies() {
    let mut sites = with_database().await;
    let snapshot = sites.snapshot().await;
    move_to(&sites, 2).await;
    sites.restore(&snapshot).await;
    sites.pass(30).await;

    assert_eq!(sites.writers(ONE), [0; 0]);
    let choice = "`corebox data use shop_one --machine m3`";
    expect(sites.fleetctl("why --lines 0 db.shop@1").await, 0, choice);
    expect(sites.fleetctl("data list --all").await, 0, "doubtful");

    expect(sites.fleetctl("data use --yes shop_one --machine m3").await, 0, "shop_one is on m3");
    sites.pass(5).await;
    assert_eq!((sites.writers(ONE), last_found(&sites)), (vec![2], Some(2)));
}

#[tokio::test(start_paused = true)]
async fn deploy_finds_data_that_a_restored_store_has_never_known() {
    let mut sites = Sites::new(3).await;
    let snapshot = sites.snapshot().await;
    expect(sites.deploy("", DB).await, 0, "1 of 1");
    move_to(&sites, 1).await;
    sites.restore(&snapshot).await;
    sites.pass(10).await;

    expect(sites.deploy("", DB).await, 0, "The data `shop_one` is found on m2");
    assert_eq!((sites.writers(ONE), last_found(&sites)), (vec![1], Some(2)));
}

#[tokio::test(start_paused = true)]
async fn forgotten_data_starts_empty_and_not_on_an_old_copy() {
    let sites = with_database().await;
    move_to(&sites, 1).await;
    expect(sites.fleetctl("destroy db.shop").await, 0, "Destroyed");
    expect(sites.fleetctl("data forget --yes shop_one").await, 0, "its files stay on m1..., m2...");
    expect(sites.fleetctl("data forget --yes shop_on").await, 1, "did you mean `shop_one`?");

    expect(sites.deploy("", DB).await, 0, "is new");
    assert_eq!((sites.writers(ONE), last_found(&sites)), (vec![2], None));
}

#[tokio::test(start_paused = true)]
async fn forgotten_files_without_a_mark_are_avoided_too() {
    let sites = with_database().await;
    expect(sites.fleetctl("destroy db.shop").await, 0, "Destroyed");
    sites.all[0].put(ONE, Some(1));
    sites.pass(3).await;
    expect(sites.fleetctl("data forget --yes shop_one").await, 0, "Forgot");

    expect(sites.deploy("", DB).await, 0, "is new");
    assert_eq!((sites.writers(ONE), last_found(&sites)), (vec![1], None));
}

#[tokio::test(start_paused = true)]
async fn stock_clients_get_no_word_about_reports() {
    let sites = with_database().await;
    for (query, is_named) in [("", false), ("?reports=true", true)] {
        let page: MachinePage = sites.node().get(&format!("/fleet/v1/machines{query}")).await;
        assert_eq!(page.machines[0].reports_data, is_named);
    }
}

#[tokio::test(start_paused = true)]
async fn disk_in_another_machine_is_offered() {
    let mut sites = with_database().await;
    sites.cut_power(0).await;
    sites.all[1].set_disk(sites.all[0].disk());
    sites.pass(90).await;

    let choice = "`corebox data use shop_one --machine m2`";
    expect(sites.fleetctl("data list --all").await, 0, choice);
}

#[tokio::test(start_paused = true)]
async fn data_without_a_mark_is_adopted_without_a_restart() {
    let sites = with_database().await;
    sites.all[0].put(ONE, Some(1));
    sites.pass(3).await;
    sites.cluster.remove("newest").await;
    sites.pass(10).await;
    assert!(sites.all[0].disk().marks[ONE].is_some());

    // An import, as 0.2.0 has stored it.
    sites.all[0].put(ONE, Some(1));
    sites.cluster.set("data/shop_one", Write::set(r#"{"machineID":"m1"}"#)).await;
    sites.pass(10).await;
    expect(sites.fleetctl("data list --all").await, 0, "newest");
    assert_eq!((sites.start_count(), sites.writers(ONE)), (1, vec![0]));
}

#[tokio::test(start_paused = true)]
async fn report_of_a_worker_neither_stops_nor_attracts_a_service() {
    let mut sites = with_database().await;
    sites.cut_power(2).await;
    let mut disk = sites.all[0].disk();
    let claim = fleet_api::wire::copies::Mark { id: "claim".to_owned(), since: 99, generation: 99 };
    disk.marks = [ONE, "shop_two"].map(|name| (name.to_owned(), Some(claim.clone()))).into();
    sites.all[2].set_disk(disk);
    sites.boot(2, &[("FLEET_DISABLE_ENGINE", "true")]);
    sites.pass(30).await;

    assert_eq!((sites.start_count(), sites.writers(ONE)), (1, vec![0]));
    expect(sites.deploy("", &DB.replace("1s", "2s")).await, 1, "m3 may have a newer copy");
    expect(sites.deploy("", &DB.replace("one", "two")).await, 1, "data use shop_two --machine m3");

    let node = sites.all[0].node.as_ref().unwrap();
    let unit = UnitName::parse("db.shop@1.service").unwrap();
    node.systemd.run(base::systemd::Verb::Restart, &unit).await.unwrap();
    sites.pass(3).await;
    assert_eq!((sites.start_count(), sites.writers(ONE)), (2, vec![0]));
}

#[tokio::test(start_paused = true)]
async fn transfer_keeps_others_out_and_ends_with_its_client() {
    let sites = with_database().await;
    assert!(sites.begin_transfer(ONE).await);
    sites.all[1].put(ONE, Some(0));
    sites.pass(2).await;

    let taken = "another transfer of `shop_one` runs";
    expect(
        sites.fleetctl("data use --yes shop_one --machine m2").await,
        1,
        &format!("{taken}, by ada"),
    );
    expect(sites.fleetctl("data forget --yes shop_one").await, 1, taken);
    expect(sites.deploy("", &DB.replace("1s", "2s")).await, 1, "a transfer of `shop_one` runs");

    sites.pass(30).await;
    assert_eq!((sites.writers(ONE), last_found(&sites)), (vec![0], Some(1)));
    assert!(!sites.end_transfer(ONE, "m2").await, "the lock has expired");
}

#[tokio::test(start_paused = true)]
async fn plan_names_restarts_and_the_data_that_is_left_behind() {
    let sites = with_database().await;
    let renamed = format!("{}, web: {{image: db}}", DB.replace("one", "two"));

    let (exit, said) = sites.deploy("--plan", &renamed).await;
    let left = "the data `shop_one` is left behind on m1.../10.0.0.1, by db.shop@.service";
    let expected = format!(
        "db.shop@.service restarts\n  data: shop_one becomes shop_two\nweb.shop@.service is new\n\
         The data `shop_two` is new, and starts empty\nWARNING: {left}\n"
    );
    assert_eq!((exit, said, sites.start_count()), (0, expected, 1));

    expect(
        sites.deploy("--plan", DB).await,
        0,
        "stays as it is\nThe data `shop_one` is kept on m1",
    );
    expect(sites.deploy("--yes", &renamed).await, 0, left);
    expect(sites.fleetctl("rollback --yes db.shop").await, 0, "`shop_two` is left behind");
}

#[tokio::test(start_paused = true)]
async fn verbs_that_give_up_data_name_it_and_refuse_without_the_flag() {
    let sites = with_database().await;
    sites.all[1].put(ONE, Some(7));
    sites.pass(3).await;
    let unit = |name: &str| {
        let text =
            format!("[Service]\nExecStart=/bin/db\n[X-Service]\nHealthyAfter=1s\nData={name}");
        format!("deploy {}", sites.node().file("plain@.service", &text))
    };
    expect(sites.fleetctl(&unit("first")).await, 0, "1 of 1");
    let starts = sites.start_count();

    for (ran, loss) in [
        (sites.deploy("", &DB.replace("one", "two")).await, "`shop_one` is left behind on m1"),
        (sites.fleetctl(&unit("second")).await, "`first` is left behind"),
        (sites.fleetctl("data forget shop_one").await, "`shop_one` start empty"),
        (sites.fleetctl("data use shop_one --machine m2").await, "the files that it has on m1"),
    ] {
        assert!(ran.1.contains("Nothing is changed\nhint: `--yes` agrees"), "{}", ran.1);
        expect(ran, 1, loss);
    }
    sites.pass(5).await;
    assert_eq!((sites.start_count(), sites.writers(ONE)), (starts, vec![0]));
    expect(sites.fleetctl(&format!("{} --yes", unit("second"))).await, 0, "`first` is left behind");
}

#[tokio::test(start_paused = true)]
async fn refusal_of_any_service_comes_before_the_first_change() {
    let sites = with_database().await;
    let changed = DB.replace("1s", "2s");
    let large = |name| format!("{name}: {{image: db, scale: 3, x-service: {{Memory: 600M}}}}");
    let renamed = DB.replace("db: ", "pg: ").replace("HealthyAfter: 1s", "Memory: 9G");

    for (flags, services, why) in [
        ("", format!("{changed}, {}, {}", large("x"), large("y")), "y.shop@.service: only 0 of 3"),
        ("--prune", renamed, "pg.shop@.service: only 0 of 1"),
    ] {
        expect(sites.deploy(flags, &services).await, 1, why);
        assert_eq!((sites.start_count(), sites.writers(ONE)), (1, vec![0]));
    }
}

#[tokio::test(start_paused = true)]
async fn second_deploy_of_a_stack_is_refused_until_the_first_has_died() {
    let sites = Sites::new(1).await;
    let first = tokio::time::timeout(Duration::from_millis(200), sites.deploy("", DB));
    first.await.unwrap_err();
    expect(sites.deploy("", DB).await, 1, "another deploy of this stack runs");

    sites.pass(30).await;
    expect(sites.deploy("", DB).await, 0, "1 of 1");
    assert!(!sites.fleetctl("list-unit-files").await.1.contains("pull."));
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_stack_stops_each_change_but_the_cancel_of_a_deploy() {
    let sites = with_database().await;
    let slow = DB.replace("1s", "20s");
    tokio::time::timeout(Duration::from_secs(5), sites.deploy("", &slow)).await.unwrap_err();

    let taken = "Error changing shop: another deploy of this stack runs";
    for typed in
        ["scale db.shop 0", "corebox scale db.shop 0", "corebox stop shop", "corebox start shop"]
    {
        expect(sites.fleetctl(typed).await, 1, taken);
    }
    expect(sites.fleetctl("rollback db.shop").await, 0, "runs version 1");
    expect(sites.fleetctl("corebox rollback shop").await, 1, taken);

    sites.pass(30).await;
    expect(sites.fleetctl("corebox stop shop").await, 0, "is stopped");
    expect(sites.fleetctl("corebox start shop").await, 0, "1 of 1");
}

#[tokio::test(start_paused = true)]
async fn external_volume_draws_its_service_or_refuses_the_deploy() {
    let sites = Sites::new(3).await;
    let text = format!("name: shop\nvolumes: {{one: {{external: true}}}}\nservices: {{{DB}}}");
    let deploy = format!("deploy {}", sites.node().file("external.yaml", &text));
    expect(sites.fleetctl(&deploy).await, 1, "the external volume `one`");

    sites.all[2].put("one", Some(7));
    sites.pass(3).await;
    expect(sites.fleetctl(&deploy).await, 0, "is found on m3");
    assert_eq!((sites.writers("one"), last_found(&sites)), (vec![2], Some(7)));
}

#[tokio::test(start_paused = true)]
async fn required_directory_draws_its_service_or_refuses_the_deploy() {
    let sites = Sites::new(3).await;
    let bind = "{type: bind, source: /srv/db, target: /data, bind: {create_host_path: false}}";
    let service = DB.replace("one:/data", bind);
    expect(sites.deploy("", &service).await, 1, "to have the directory `/srv/db`");

    sites.all[2].set_disk(Disk { files: [("/srv/db".to_owned(), 7)].into(), ..Disk::default() });
    expect(sites.deploy("", &service).await, 0, "`/srv/db` is found on m3");
    assert_eq!((sites.writers("/srv/db"), last_found(&sites)), (vec![2], Some(7)));
}
