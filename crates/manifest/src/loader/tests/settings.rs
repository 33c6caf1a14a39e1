//! Container settings that are more than a renamed key.

use super::*;

#[test]
fn devices_and_block_limits_go_to_docker() {
    let text = "services:
  a:
    image: a
    gpus: all
    deploy: {resources: {reservations: {devices: [{driver: nvidia, device_ids: ['0'], capabilities: [gpu, video]}]}}}
    blkio_config: {weight: 300, device_read_bps: [{path: /dev/sda, rate: 2mb}]}
";
    let project = project(&[("compose.yaml", text)]);
    let expected = json!({
        "BlkioWeight": 300,
        "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 2_097_152}],
        "DeviceRequests": [
            {"Driver": "nvidia", "Count": 0, "DeviceIDs": ["0"], "Capabilities": [["gpu", "video"]], "Options": null},
            {"Driver": "", "Count": -1, "DeviceIDs": [], "Capabilities": [["gpu"]], "Options": null},
        ],
    });
    assert_eq!(json!(service(&project, "a").engine.options().host_config), expected);

    let both = one("services: {a: {image: a, gpus: [{count: 1, device_ids: ['0']}]}}");
    assert!(both.expect_err("refused").iter().any(|it| it.contains("mutually exclusive")));
}

#[test]
fn labels_win_over_label_files() {
    let text = "services: {a: {image: a, label_file: ./labels, labels: [tier=web]}}";
    let project = project(&[("compose.yaml", text), ("labels", "tier=db\norg.team=ops\n")]);
    let labels = &service(&project, "a").engine.options().config["Labels"];
    assert_eq!(*labels, json!({"tier": "web", "org.team": "ops"}));
}

#[test]
fn a_check_without_a_test_is_the_images() {
    for (check, notes) in [("{disable: false}", 0), ("{interval: 5s}", 1)] {
        let text = format!("services: {{a: {{image: a, healthcheck: {check}}}}}");
        let (project, _, found) = one(&text).expect("loads");
        assert_eq!(service(&project, "a").engine.container().expect("a container").check, None);
        assert_eq!(found.len(), notes, "{found:?}");
    }
}

#[test]
fn a_service_without_instances_is_left_out() {
    let text = "services: {a: {image: a}, b: {image: b, deploy: {replicas: 0}}}";
    let (project, _, found) = one(text).expect("loads");
    assert_eq!((project.deployment.services.len(), project.disabled_services.len()), (1, 1));
    assert!(found[0].contains("services.b: the service has no instances"), "{found:?}");
}

#[test]
fn variables_may_be_separated_by_carriage_returns() {
    let project = project(&[("compose.yaml", PANTRY), (".env", "A=1\rPASSWORD=kept\r")]);
    assert_eq!(variables(&project, "pantry"), json!({"PASSWORD": "kept"}));
}
