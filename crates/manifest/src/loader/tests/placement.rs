//! `deploy.placement` and reservations.

use super::*;

fn with(deploy: &str) -> Outcome {
    one(&format!("services:\n  a:\n    image: a\n    deploy: {deploy}\n"))
}

#[test]
fn rules_and_reservations_are_read_and_swarms_roles_are_noted() {
    let (project, _, notes) = with(
        "{resources: {reservations: {cpus: '0.25', memory: 1G}}, placement: {
            constraints: [node.role==manager, node.labels.disk==ssd],
            preferences: [{spread: node.zone}], max_replicas_per_node: 2,
            x-flocker: {prefer: [node.region != us], rebalance: auto}}}",
    )
    .expect("loads");
    let expected = json!({"a": {
        "constraints": ["node.labels.disk == ssd"], "prefer": ["node.region != us"],
        "spread": ["node.zone"], "max_per_node": 2, "rebalance": "auto",
        "reserves": {"cpu_milli": 250, "memory": 1 << 30},
    }});
    assert_eq!(json!(project.placement), expected);
    assert!(matches!(&notes[..], [note] if note.contains("constraints[0]")), "{notes:?}");
}

#[test]
fn malformed_and_contradictory_rules_are_errors() {
    for (placement, expected) in [
        ("{constraints: [node.zone = a]}", "a rule must have the form"),
        ("{constraints: [engine.labels.os == a]}", "'engine.labels.os' is not one of"),
        ("{constraints: [node.zone == a, node.zone == b]}", "contradicts 'node.zone == b'"),
        ("{constraints: [node.zone == a], x-flocker: {prefer: [node.zone != a]}}", "contradicts"),
        ("{x-flocker: {near: [My_db], apart: [my-db]}}", "contradicts 'apart my-db'"),
        ("{preferences: [{pack: node.zone}]}", "'spread' is missing"),
        ("{max_replicas_per_node: -1}", "from 0 to 1000"),
        ("{constraint: []}", "did you mean 'constraints'"),
    ] {
        let errors = with(&format!("{{placement: {placement}}}")).expect_err(placement);
        assert!(errors.iter().any(|it| it.contains(expected)), "{errors:?}");
    }
}

#[test]
fn one_top_level_key_spreads_a_project() {
    let load =
        |own: &str| one(&format!("x-docker: 1\nx-flocker: {own}\nservices: {{a: {{image: a}}}}\n"));
    for (own, expected) in [
        ("{placement: spread}", true),
        ("{placement: together}", false),
        ("&shared {replicas: 2}", false),
        ("&shared [a, b]", false),
        ("&shared text", false),
    ] {
        assert_eq!(load(own).expect(own).0.is_spread(), expected, "{own}");
    }
    for own in ["{placement: apart}", "{placment: spread}", "{placement: {constraints: []}}"] {
        let (project, _, notes) = load(own).expect(own);
        assert!(!project.is_spread(), "{own}");
        assert!(notes.iter().any(|note| note.contains("'placement: spread'")), "{notes:?}");
    }
}
