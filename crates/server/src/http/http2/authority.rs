//! Makes the `:authority` header acceptable to `h2`.
//!
//! gRPC's C core sends its whole endpoint list as the authority, such as `a:2379,b:2379`. grpc-go
//! accepts that, but `h2` resets the stream. This filter therefore replaces all punctuation after
//! the first host and port before `h2` reads it. The length does not change, so the HPACK tables of
//! the client and the server stay consistent. Huffman-coded values, which the C core does not send
//! for this header, are left unchanged.

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const NAME: &[u8] = b":authority";
/// The index of `:authority` in the HPACK static table.
const NAME_INDEX: usize = 1;

/// Rewrites the bytes that a client sends on a connection. It buffers nothing and validates
/// nothing: `h2` rejects malformed input.
pub(crate) struct AuthorityFilter {
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    /// The parts of the current frame that have not been read, in order.
    has_pad_length: bool,
    before_block: usize,
    block: usize,
    after_block: usize,
    field: Field,
}

/// The position within an HPACK header field (RFC 7541, section 6).
#[derive(Clone, Copy)]
enum Field {
    /// At the first byte of an integer.
    Start(Integer),
    /// Within an integer that is longer than one byte.
    Continued {
        of: Integer,
        value: usize,
        shift: u32,
        is_huffman: bool,
    },
    Name {
        left: usize,
        is_authority: bool,
    },
    Value {
        left: usize,
        authority: Option<Part>,
    },
}

/// The position within an authority.
#[derive(Clone, Copy)]
enum Part {
    Start,
    Ipv6,
    Host,
    /// The port, and any further endpoints.
    Rest,
}

impl Part {
    fn next(self, byte: &mut u8) -> Self {
        match (self, *byte) {
            (Self::Start, b'[') | (Self::Ipv6, b':') => Self::Ipv6,
            (Self::Start, _) => Self::Host.next(byte),
            (Self::Ipv6, b']') => Self::Host,
            (Self::Host, b':') => Self::Rest,
            _ => {
                if !byte.is_ascii_alphanumeric() && !b"._".contains(byte) {
                    *byte = b'-';
                }
                self
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Integer {
    /// The index of a whole field, or a table size. Every field starts in this state.
    Index,
    NameIndex,
    NameLength,
    ValueLength {
        is_authority: bool,
    },
}

impl Default for AuthorityFilter {
    fn default() -> Self {
        Self {
            header: [0; FRAME_HEADER_BYTES],
            header_bytes: 0,
            has_pad_length: false,
            before_block: 0,
            block: 0,
            after_block: PREFACE_BYTES,
            field: Field::Start(Integer::Index),
        }
    }
}

impl AuthorityFilter {
    /// Processes the next bytes of the connection.
    pub(crate) fn rewrite(&mut self, mut input: &mut [u8]) {
        while let Some(&first) = input.first() {
            let take = |left: &mut usize| {
                let count = input.len().min(*left);
                *left -= count;
                count
            };
            let count = if std::mem::take(&mut self.has_pad_length) {
                self.after_block = self.block.min(first.into());
                self.block -= self.after_block;
                1
            } else if self.before_block > 0 {
                take(&mut self.before_block)
            } else if self.block > 0 {
                let count = take(&mut self.block);
                input[..count].iter_mut().for_each(|byte| self.field = self.field.next(byte));
                count
            } else if self.after_block > 0 {
                take(&mut self.after_block)
            } else {
                self.read_frame_header(first);
                1
            };
            input = &mut input[count..];
        }
    }

    fn read_frame_header(&mut self, byte: u8) {
        self.header[self.header_bytes] = byte;
        self.header_bytes = (self.header_bytes + 1) % FRAME_HEADER_BYTES;
        if self.header_bytes > 0 {
            return;
        }
        let [high, middle, low, kind, flags, ..] = self.header;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        match kind {
            HEADERS => {
                self.has_pad_length = flags & PADDED != 0 && length > 0;
                let length = length - usize::from(self.has_pad_length);
                let priority = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
                self.before_block = priority.min(length);
                self.block = length - self.before_block;
                self.field = Field::Start(Integer::Index);
            }
            CONTINUATION => self.block = length,
            _ => self.after_block = length,
        }
    }
}

impl Field {
    fn next(self, byte: &mut u8) -> Self {
        match self {
            Self::Start(of) => {
                let (of, mask) = match (of, *byte) {
                    (Integer::Index, 0x40..0x80) => (Integer::NameIndex, 0x3f),
                    (Integer::Index, 0x20..0x40) => (Integer::Index, 0x1f),
                    (Integer::Index, ..0x20) => (Integer::NameIndex, 0x0f),
                    _ => (of, 0x7f),
                };
                let (value, is_huffman) = (usize::from(*byte & mask), *byte >= 0x80);
                match *byte & mask == mask {
                    true => Self::Continued { of, value, shift: 0, is_huffman },
                    false => Self::after_integer(of, value, is_huffman),
                }
            }
            Self::Continued { of, value, shift, is_huffman } => {
                let value = value.saturating_add(usize::from(*byte & 0x7f) << shift);
                match *byte >= 0x80 {
                    // `h2` rejects integers with a larger shift.
                    true => Self::Continued { of, value, shift: (shift + 7).min(21), is_huffman },
                    false => Self::after_integer(of, value, is_huffman),
                }
            }
            Self::Name { left, is_authority } => {
                Self::name(left - 1, is_authority && NAME[NAME.len() - left] == *byte)
            }
            Self::Value { left, authority } => {
                Self::value(left - 1, authority.map(|part| part.next(byte)))
            }
        }
    }

    fn after_integer(of: Integer, value: usize, is_huffman: bool) -> Self {
        match of {
            Integer::Index => Self::Start(Integer::Index),
            Integer::NameIndex if value == 0 => Self::Start(Integer::NameLength),
            Integer::NameIndex => Self::name(0, value == NAME_INDEX),
            Integer::NameLength => Self::name(value, value == NAME.len() && !is_huffman),
            Integer::ValueLength { is_authority } => {
                Self::value(value, (is_authority && !is_huffman).then_some(Part::Start))
            }
        }
    }

    const fn name(left: usize, is_authority: bool) -> Self {
        match left {
            0 => Self::Start(Integer::ValueLength { is_authority }),
            _ => Self::Name { left, is_authority },
        }
    }

    const fn value(left: usize, authority: Option<Part>) -> Self {
        match left {
            0 => Self::Start(Integer::Index),
            _ => Self::Value { left, authority },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn connection(authority: &[u8; 7]) -> Vec<u8> {
        let other = b"\x40\x0a:authoritx\x03a,b\x83\x3f\xe1\x1f\x41\x82,,";
        let padded = [b"\x02,,,,,", &other[..], b"\x41\x07", authority, b"\x41\x01"].concat();
        [
            &[b','; PREFACE_BYTES][..],
            &frame(HEADERS, PADDED | PRIORITY, &padded),
            &frame(0, 0, b"\x41\x03a,b"),
            &frame(HEADERS, 0, &[b"\x00\x0a:authority\x07", &authority[..2]].concat()),
            &frame(CONTINUATION, 0, &authority[2..]),
        ]
        .concat()
    }

    #[test]
    fn only_the_authority_changes_however_the_input_is_split() {
        for size in 1..200 {
            let (mut input, mut filter) = (connection(b"a:1,b:2"), AuthorityFilter::default());
            input.chunks_mut(size).for_each(|chunk| filter.rewrite(chunk));
            assert_eq!(input, connection(b"a:1-b-2"), "chunks of {size} bytes");
        }
    }

    #[test]
    fn valid_authority_is_unchanged() {
        for authority in [b"1.2.3:4", b"[::1]:2", b"a_b-c.d"] {
            let mut input = connection(authority);
            AuthorityFilter::default().rewrite(&mut input);
            assert_eq!(input, connection(authority));
        }
    }
}
