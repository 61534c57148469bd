//! XXH64, the checksum of stored blocks. The write-ahead log's CRC-32C is fast only with processor
//! instructions, whose detection needs `std`.

const PRIME_1: u64 = 0x9e37_79b1_85eb_ca87;
const PRIME_2: u64 = 0xc2b2_ae3d_27d4_eb4f;
const PRIME_3: u64 = 0x1656_67b1_9e37_79f9;
const PRIME_4: u64 = 0x85eb_ca77_c2b2_ae63;
const PRIME_5: u64 = 0x27d4_eb2f_1656_67c5;

#[inline(always)]
const fn round(lane: u64, word: u64) -> u64 {
    lane.wrapping_add(word.wrapping_mul(PRIME_2)).rotate_left(31).wrapping_mul(PRIME_1)
}

pub(super) fn xxh64(seed: u64, bytes: &[u8]) -> u64 {
    let (words, mut tail) = bytes.as_chunks::<8>();
    let (stripes, words) = words.as_chunks::<4>();
    let mut hash =
        if stripes.is_empty() { seed.wrapping_add(PRIME_5) } else { hash_stripes(seed, stripes) };
    hash = hash.wrapping_add(bytes.len() as u64);
    for word in words {
        hash ^= round(0, u64::from_le_bytes(*word));
        hash = hash.rotate_left(27).wrapping_mul(PRIME_1).wrapping_add(PRIME_4);
    }
    if let Some((half_word, rest)) = tail.split_first_chunk() {
        hash ^= u64::from(u32::from_le_bytes(*half_word)).wrapping_mul(PRIME_1);
        hash = hash.rotate_left(23).wrapping_mul(PRIME_2).wrapping_add(PRIME_3);
        tail = rest;
    }
    for byte in tail {
        hash ^= u64::from(*byte).wrapping_mul(PRIME_5);
        hash = hash.rotate_left(11).wrapping_mul(PRIME_1);
    }
    hash = (hash ^ (hash >> 33)).wrapping_mul(PRIME_2);
    hash = (hash ^ (hash >> 29)).wrapping_mul(PRIME_3);
    hash ^ (hash >> 32)
}

fn hash_stripes(seed: u64, stripes: &[[[u8; 8]; 4]]) -> u64 {
    let mut a = seed.wrapping_add(PRIME_1).wrapping_add(PRIME_2);
    let mut b = seed.wrapping_add(PRIME_2);
    let mut c = seed;
    let mut d = seed.wrapping_sub(PRIME_1);
    for stripe in stripes {
        a = round(a, u64::from_le_bytes(stripe[0]));
        b = round(b, u64::from_le_bytes(stripe[1]));
        c = round(c, u64::from_le_bytes(stripe[2]));
        d = round(d, u64::from_le_bytes(stripe[3]));
    }
    let mut hash = a.rotate_left(1).wrapping_add(b.rotate_left(7));
    hash = hash.wrapping_add(c.rotate_left(12)).wrapping_add(d.rotate_left(18));
    for lane in [a, b, c, d] {
        hash = (hash ^ round(0, lane)).wrapping_mul(PRIME_1).wrapping_add(PRIME_4);
    }
    hash
}

#[cfg(test)]
mod tests {
    /// The expected value comes from the crate `twox-hash`.
    #[test]
    fn agrees_with_another_implementation_at_every_length() {
        let bytes: [u8; 200] = core::array::from_fn(|offset| offset as u8);
        let chained = (0..=200).fold(0, |seed, length| super::xxh64(seed, &bytes[..length]));
        assert_eq!(chained, 0x953d_cd4d_af01_16ff);
    }
}
