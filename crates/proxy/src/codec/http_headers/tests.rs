//! Header rules that need no socket.

use super::*;

fn headers(list: &[(&'static str, &str)]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in list {
        let value = HeaderValue::from_str(value).expect("a value");
        headers.append(HeaderName::from_static(name), value);
    }
    headers
}

fn client(ip: &str) -> Origin {
    Origin::client(SocketAddr::new(ip.parse().expect("an address"), 1), &ForwardedPolicy::Replace)
}

#[test]
fn an_ipv6_client_is_told_in_the_form_each_header_has() {
    let mut map = headers(&[("host", "a")]);
    prepare_request(&mut map, &client("2001:db8::1"), Wants::Answer, Forwarding::Replace);
    assert_eq!(map["x-forwarded-for"], "2001:db8::1");
    assert_eq!(map["forwarded"], "for=\"[2001:db8::1]\";proto=http");
    let mut map = headers(&[("host", "a")]);
    prepare_request(&mut map, &client("::ffff:10.0.0.1"), Wants::Answer, Forwarding::Replace);
    assert_eq!(map["x-forwarded-for"], "10.0.0.1");
}

#[test]
fn a_peers_word_about_the_client_stands() {
    let mut map = headers(&[("x-forwarded-for", "1.2.3.4"), ("forwarded", "for=1.2.3.4")]);
    prepare_request(
        &mut map,
        &Origin::Peer(StoreId::from_bytes([1; 16])),
        Wants::Answer,
        Forwarding::Replace,
    );
    assert_eq!(map["x-forwarded-for"], "1.2.3.4");
    assert_eq!(map["forwarded"], "for=1.2.3.4");
}

#[test]
fn only_a_real_upgrade_is_one_and_never_past_the_proxy() {
    let client = Origin::client(([10, 0, 0, 1], 1).into(), &ForwardedPolicy::Replace);
    let peer = Origin::Peer(StoreId::from_bytes([1; 16]));
    let asks = |connection, upgrade, origin: &Origin| {
        wants(&headers(&[("connection", connection), ("upgrade", upgrade)]), origin)
    };
    let asked = |connection, upgrade| asks(connection, upgrade, &client);
    assert_eq!(asked("Upgrade", "websocket"), Wants::Upgrade);
    assert_eq!(asked("keep-alive, UPGRADE", "websocket"), Wants::Upgrade);
    assert_eq!(asked("keep-alive", "websocket"), Wants::Answer);
    assert_eq!(asked("upgrade", "h2c"), Wants::Answer);
    assert_eq!(asked("upgrade", "websocket, H2C"), Wants::Answer);
    assert_eq!(wants(&headers(&[("connection", "upgrade")]), &client), Wants::Answer);
    assert_eq!(asked("upgrade", "websocket, Flocker-Plain"), Wants::Answer);
    assert_eq!(asks("upgrade", PLAIN, &peer), Wants::Plain);
    assert_eq!(asks("upgrade", "websocket", &peer), Wants::Upgrade);
}

#[test]
fn hops_survive_the_way_and_nonsense_is_refused() {
    let hops = [StoreId::from_bytes([1; 16]), StoreId::from_bytes([2; 16])];
    let mut map = HeaderMap::new();
    assert_eq!(parse_hops(&map, 3), Some(Vec::new()));
    map.insert(HOPS, hops_value(&hops));
    assert_eq!(map[HOPS], "01010101010101010101010101010101,02020202020202020202020202020202");
    assert_eq!(parse_hops(&map, 3).as_deref(), Some(&hops[..]));
    assert_eq!(parse_hops(&map, 1), None, "more than a node may have passed");
    for bad in ["", "x", "1,2", ",", "01010101010101010101010101010101,"] {
        map.insert(HOPS, HeaderValue::from_str(bad).expect("a value"));
        assert_eq!(parse_hops(&map, 3), None, "{bad}");
    }
}

#[test]
fn a_length_beside_a_coding_is_dropped_from_a_response() {
    let mut map = headers(&[("transfer-encoding", "chunked"), ("content-length", "5")]);
    prepare_response(&mut map, false);
    assert!(map.is_empty(), "{map:?}");
    let mut map = headers(&[("content-length", "5")]);
    prepare_response(&mut map, false);
    assert_eq!(map["content-length"], "5");
}

#[test]
fn the_backends_word_on_idle_connections_is_read() {
    let said = |text| keep_alive_seconds(&headers(&[("keep-alive", text)]));
    assert_eq!(said("timeout=5, max=100"), Some(5));
    assert_eq!(said("max=100,timeout=15"), Some(15));
    assert_eq!(said("timeout=-1"), None);
    assert_eq!(said("whatever"), None);
}

#[test]
fn behind_a_trusted_proxy_no_header_contradicts_another() {
    let proxies = ["10.0.0.0/8".parse().expect("a network")];
    let origin = client("10.0.0.1").trusting(&proxies);
    let list = [("x-forwarded-for", "192.0.2.9, 192.0.2.1"), ("x-forwarded-proto", "https")];
    let both = "for=192.0.2.9, for=192.0.2.1;proto=https";
    let extended = format!("{both}, for=10.0.0.1");
    for (sent, forwarded) in [
        (list.to_vec(), None),
        ([&list[..], &[("forwarded", both)]].concat(), Some(&extended)),
        (
            [&list[..], &[("forwarded", "for=192.0.2.66"), ("x-real-ip", "192.0.2.66")]].concat(),
            None,
        ),
        (vec![("forwarded", both)], Some(&extended)),
    ] {
        let mut map = headers(&sent);
        prepare_request(&mut map, &origin, Wants::Answer, Forwarding::Replace);
        forwarding::name_real_client(&mut map, [10, 0, 0, 1].into(), [&proxies, &[]]);
        assert_eq!(map["x-forwarded-for"], "192.0.2.9, 192.0.2.1, 10.0.0.1", "{sent:?}");
        assert_eq!(map["x-forwarded-proto"], "https");
        assert_eq!(map["x-real-ip"], "192.0.2.1");
        let found = map.get("forwarded").map(|own| own.to_str().expect("text").to_owned());
        assert_eq!(found.as_ref(), forwarded, "{sent:?}");
    }
}

#[test]
fn a_client_cannot_choose_its_address_or_its_prefix() {
    let sent =
        [("x-real-ip", "10.0.0.9"), ("x-forwarded-prefix", "/a"), ("x_forwarded_prefix", "/a")];
    let mut map = headers(&sent);
    prepare_request(&mut map, &client("192.0.2.1"), Wants::Answer, Forwarding::Replace);
    assert_eq!(map["x-real-ip"], "192.0.2.1");
    assert!(map.keys().all(|name| !name.as_str().ends_with("prefix")), "{map:?}");
}
