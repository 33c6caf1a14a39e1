//! The tunnel, with a pair of sockets for its device.

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixDatagram;

use super::*;

/// A TCP segment from 10.0.0.`host`, as the device passes it.
fn segment(host: u8, port: u16, length: usize) -> Vec<u8> {
    let mut packet = vec![0; HEADER_BYTES];
    packet.extend([0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, host, 10, 0, 0, 99]);
    packet.extend(port.to_be_bytes());
    packet.resize(HEADER_BYTES + length, 7);
    packet
}

fn tunnel() -> (Tunnel, UnixDatagram) {
    let (device, kernel) = UnixDatagram::pair().unwrap();
    (Tunnel::new(device.into_std().unwrap().into()), kernel)
}

async fn packets(outbox: &Outbox) -> Vec<BytesMut> {
    let mut frames = BytesMut::from(outbox.take().await.expect("frames"));
    let packets = std::iter::from_fn(|| next_frame(&mut frames).expect("well-formed")).collect();
    assert!(frames.is_empty());
    packets
}

#[tokio::test]
async fn a_full_outbox_drops_whole_packets() {
    let outbox = Outbox::default();
    (0..100).for_each(|byte| outbox.push(&vec![byte; 1 << 16]));
    assert!(packets(&outbox).await.iter().map(|packet| packet[0]).eq(0..32));
}

#[tokio::test]
async fn a_request_passes_a_stalled_bulk_transfer_of_its_container() {
    let (tunnel, kernel) = tunnel();
    let (opened, mut streams) = tokio::sync::mpsc::channel(2);
    let carry = |_, outbox| {
        opened.try_send(outbox).unwrap();
        std::future::pending()
    };
    let container = async {
        for _ in 0..100 {
            kernel.send(&segment(1, 40_000, 65_000)).await.unwrap();
        }
        let request = segment(1, 40_002, 100);
        kernel.send(&request).await.unwrap();
        let _stalled = streams.recv().await.unwrap();
        let sparse: Arc<Outbox> = streams.recv().await.unwrap();
        assert_eq!(packets(&sparse).await, [request]);
    };
    tokio::select! {
        ended = tunnel.send(|_| NextHop::Node(StoreId::from_bytes([1; 16])), carry) => panic!("{ended:?}"),
        () = container => {}
    }
}

#[tokio::test]
async fn allowed_packets_are_delivered_whole_however_the_stream_is_cut() {
    let sent = [segment(1, 1, 40), segment(2, 1, 40), segment(1, 1, 65_535), segment(1, 1, 900)];
    let outbox = Outbox::default();
    sent.iter().for_each(|packet| outbox.push(packet));
    let frames = outbox.take().await.unwrap();
    for piece in [3, 1400, 1 << 20] {
        let (tunnel, kernel) = tunnel();
        let (mut near, mut far) = tokio::io::duplex(piece);
        let writing = async {
            near.write_all(&frames).await?;
            near.shutdown().await
        };
        let receiving = tunnel.receive_from(&mut far, |from| from.octets()[3] == 1);
        tokio::try_join!(writing, receiving).unwrap();
        for index in [0, 2, 3] {
            let mut packet = Vec::with_capacity(MAX_PACKET_BYTES);
            kernel.recv_buf(&mut packet).await.unwrap();
            assert_eq!(packet, sent[index]);
        }
    }
}

#[test]
fn a_transfer_and_its_acknowledgements_are_busy_until_they_pause() {
    let mut flows = Flows::new();
    let mut classify = |millis, port, length| {
        flows.classify(Duration::from_millis(millis), &segment(1, port, length)[HEADER_BYTES..])
    };
    for millis in 0..2000 {
        assert_eq!(classify(millis, 1, 65_000), Class::Busy);
        assert_eq!(classify(millis, 2, 52) == Class::Busy, millis >= 42, "at {millis} ms");
        if millis % 20 == 0 {
            assert_eq!(classify(millis, 3, 6000), Class::Sparse);
        }
    }
    assert_eq!(classify(2900, 1, 52), Class::Busy);
    assert_eq!(classify(3000, 1, 52), Class::Sparse);
}

#[test]
fn the_fragments_of_a_datagram_are_one_flow() {
    let hash = |flags_and_offset: u16, port| {
        let mut fragment = segment(1, port, 1500).split_off(HEADER_BYTES);
        fragment[6..8].copy_from_slice(&flags_and_offset.to_be_bytes());
        packet::flow_hash(&fragment)
    };
    assert_eq!(hash(0x2000, 1), hash(185, 2));
    assert_ne!(hash(0, 1), hash(0, 2));
}
