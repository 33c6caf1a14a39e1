//! No wake-up is lost.

use std::future::poll_fn;
use std::task::Waker;

use super::*;

fn bound() -> Arc<Udp> {
    Arc::new(Udp::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
}

#[tokio::test]
async fn every_datagram_is_read_after_short_and_full_batches() {
    let udp = bound();
    let destination = udp.local_addr().unwrap();
    let transmit =
        Transmit { destination, ecn: None, contents: b"x", segment_size: None, src_ip: None };
    let mut storage = [[0; 8]; 2];
    let mut buffers = storage.each_mut().map(|buffer| IoSliceMut::new(buffer));
    let mut meta = [RecvMeta::default(); 2];
    for mut unread in [1, 2, 5, 1] {
        (0..unread).for_each(|_| udp.try_send(&transmit).unwrap());
        while unread > 0 {
            unread -= poll_fn(|cx| udp.poll_recv(cx, &mut buffers, &mut meta)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn each_sender_that_found_the_socket_full_is_woken() {
    let udp = bound();
    let mut senders = [Arc::clone(&udp).create_io_poller(), Arc::clone(&udp).create_io_poller()];
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..2 {
        for sender in &mut senders {
            assert!(sender.as_mut().poll_writable(&mut cx).is_ready());
            udp.is_full.store(true, Relaxed);
            assert!(sender.as_mut().poll_writable(&mut cx).is_pending());
        }
        for sender in &mut senders {
            poll_fn(|cx| sender.as_mut().poll_writable(cx)).await.unwrap();
        }
    }
}
