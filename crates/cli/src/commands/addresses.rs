//! `flocker address`.

use flocker_api::{AddressList, AddressRequest, AddressSettings};

use super::dns::read_secret;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::addresses::Address;
use crate::output::{self, Ended};
use crate::render;

pub(crate) async fn run(context: &Context, command: Address) -> Result<(), Ended> {
    let change = match command {
        Address::Add { address, nodes, all_nodes, interface, command, credentials } => {
            let mut settings = AddressSettings::default();
            settings.nodes = (all_nodes || !nodes.is_empty()).then_some(nodes);
            settings.interface = interface;
            settings.command = command;
            settings.credentials = credentials.as_deref().map(read_secret).transpose()?;
            Some(AddressRequest::Add { address, settings })
        }
        Address::Rm { address } => Some(AddressRequest::Remove { address }),
        Address::Ls => None,
    };
    let addresses = if let Some(change) = &change {
        unless_interrupted(context.client(CHANGING).address(change), MAY_GO_ON).await?.addresses
    } else {
        let client = context.client(READING);
        unless_interrupted(client.status_report(), NOTHING_CHANGED).await?.addresses
    };
    if context.json() {
        return output::document(AddressList { addresses });
    }
    let text: String = match (change, context.quiet()) {
        (None, true) => addresses.iter().map(|row| format!("{}\n", row.address)).collect(),
        (Some(_), true) => String::new(),
        (Some(AddressRequest::Remove { address }), _) => format!("address {address} removed\n"),
        _ => render::addresses::list(&addresses, &context.style()),
    };
    output::result(&text)
}
