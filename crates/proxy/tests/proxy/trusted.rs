//! Runs tests again, with nodes that forward over TCP, as on a trusted network.

use crate::general::run_with;
use crate::harness::TRUST_NETWORK;

#[test]
fn bodies_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "bodies");
}

#[test]
fn faults_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "faults");
}

#[test]
fn lost_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "lost");
}

#[test]
fn moving_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "moving");
}

#[test]
fn plain_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "plain");
}

#[test]
fn streams_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "streams");
}

#[test]
fn tunnels_on_a_trusted_network() {
    run_with(TRUST_NETWORK, "tunnels");
}
