//! The encoding of a command in the log: client, sequence and body. A command with sequence zero
//! opens the session, and has no body unless it is a checksum command.

use crate::{ClientId, Field, Sequence};
use alloc::vec::Vec;

/// The maximum size of a command's header.
pub(super) const HEADER_BYTES_MAX: usize = 16 + 10;

/// Appends a command to `out`.
#[inline]
pub(super) fn write(client: ClientId, sequence: Sequence, body: &[u8], out: &mut Vec<u8>) {
    client.put(out);
    sequence.put(out);
    out.extend_from_slice(body);
}

/// Splits a command into client, sequence and body without copying.
#[inline]
pub(super) fn decode(command: &[u8]) -> Option<(ClientId, Sequence, &[u8])> {
    let (client, after_client) = command.split_first_chunk::<16>()?;
    let mut sequence = 0u64;
    for (byte_index, byte) in after_client.iter().take(10).enumerate() {
        sequence |= u64::from(byte & 0x7f).checked_shl(7 * byte_index as u32)?;
        if *byte < 0x80 {
            let client = ClientId(u128::from_le_bytes(*client));
            return Some((client, Sequence(sequence), &after_client[byte_index + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelope_round_trips_and_a_truncated_one_is_rejected() {
        let mut command = Vec::new();
        for sequence in [0, 127, 128, u64::MAX].map(Sequence) {
            command.clear();
            write(ClientId(u128::MAX - 1), sequence, b"body", &mut command);
            let decoded_command = decode(&command);
            assert_eq!(decoded_command, Some((ClientId(u128::MAX - 1), sequence, &b"body"[..])));
            assert_eq!(decode(&command[..16]), None);
        }
    }
}
