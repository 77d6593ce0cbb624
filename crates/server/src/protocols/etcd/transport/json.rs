//! Converts etcd messages between protobuf and the standard protobuf JSON mapping.
//!
//! A conversion builds a tree of dynamic values, which is up to 100× larger than the text. That
//! memory is counted for requests, and large responses are converted in parts.

use std::error::Error;
use std::sync::LazyLock;

use bytes::Bytes;
use lockkeeper_wire::etcd::DESCRIPTOR;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions,
};
use tonic::Status;

use super::codec::Reply;

/// A message of up to this size is converted to JSON in one step.
const PART_BYTES: usize = 64 << 10;

static MESSAGES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTOR).expect("the descriptor is verified by a test")
});

fn descriptor(type_name: &str) -> Result<MessageDescriptor, Status> {
    let message = MESSAGES.get_message_by_name(type_name);
    message.ok_or_else(|| Status::internal("unknown message type"))
}

/// Estimates the memory that [`from_json`] needs beyond what is counted for every call.
pub(super) fn parsing_bytes(text: &[u8]) -> usize {
    const OBJECT_BYTES: usize = 832;
    const VALUE_BYTES: usize = 64;
    const UNCOUNTED_BYTES: usize = 16 << 10;
    let count = |sought: u8| text.iter().filter(|byte| **byte == sought).count();
    (count(b'{') * OBJECT_BYTES + count(b',') * VALUE_BYTES).saturating_sub(UNCOUNTED_BYTES)
}

/// Converts a JSON request to its protobuf encoding.
pub(super) fn from_json(type_name: &str, text: &[u8]) -> Result<Bytes, Status> {
    let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
    let message = descriptor(type_name)?;
    let parse = |denies_unknown| {
        let mut input = serde_json::Deserializer::from_slice(text);
        let options = DeserializeOptions::new().deny_unknown_fields(denies_unknown);
        let read = DynamicMessage::deserialize_with_options(message.clone(), &mut input, &options);
        read.and_then(|read| input.end().map(|()| read)).map_err(|error| invalid(&error))
    };
    let read = parse(false)?;
    // Unknown fields are ignored, as in etcd. But a misspelled password field would create a user
    // who logs in with the empty password.
    let has_password =
        || ["password", "hashedPassword"].iter().any(|it| read.has_field_by_name(it));
    if message.name() == "AuthUserAddRequest" && !has_password() {
        parse(true)?;
    }
    Ok(read.encode_to_vec().into())
}

/// Encodes a response as JSON.
pub(super) fn to_json(response: &dyn Reply) -> Result<Vec<u8>, Status> {
    let mut text = Vec::new();
    let mut encoded = Vec::with_capacity(response.encoded_len());
    response.append_to(&mut encoded).map_err(|error| Status::internal(error.to_string()))?;
    write(&descriptor(&response.type_name())?, &encoded, PART_BYTES, &mut text)
        .map_err(|error| Status::internal(error.to_string()))?;
    text.shrink_to_fit();
    Ok(text)
}

/// Appends the JSON form of an encoded message to `text`. If the message is larger than
/// `part_bytes`, its nested messages are converted one at a time.
fn write(
    message: &MessageDescriptor,
    encoded: &[u8],
    part_bytes: usize,
    text: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    if encoded.len() <= part_bytes {
        return write_whole(message, encoded, text);
    }
    let (mut rest, mut scalars) = (encoded, Vec::new());
    // `prost` encodes the elements of a list consecutively.
    let mut open_list = None;
    text.push(b'{');
    while !rest.is_empty() {
        let start = rest;
        let (number, wire_type) = decode_key(&mut rest)?;
        let field = message.get_field(number).ok_or("unknown field")?;
        let Kind::Message(nested) = field.kind() else {
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
            scalars.extend_from_slice(&start[..start.len() - rest.len()]);
            continue;
        };
        if open_list != Some(number) {
            close_list(open_list, text);
            open_list = field.is_list().then_some(number);
            text.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
            text.extend(open_list.map(|_| b'['));
        }
        let length = usize::try_from(decode_varint(&mut rest)?)?;
        write(&nested, rest.split_off(..length).ok_or("truncated field")?, part_bytes, text)?;
        text.push(b',');
    }
    close_list(open_list, text);
    let mut object = Vec::new();
    write_whole(message, &scalars, &mut object)?;
    if object == b"{}" {
        text.pop_if(|last| *last == b',');
    }
    text.extend_from_slice(&object[1..]);
    Ok(())
}

/// Ends the open list, if there is one. `text` ends with a comma both before and after.
fn close_list(open_list: Option<u32>, text: &mut Vec<u8>) {
    if open_list.is_some() {
        text.insert(text.len() - 1, b']');
    }
}

fn write_whole(
    message: &MessageDescriptor,
    encoded: &[u8],
    text: &mut Vec<u8>,
) -> Result<(), Box<dyn Error>> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let dynamic = DynamicMessage::decode(message.clone(), encoded)?;
    Ok(dynamic.serialize_with_options(&mut serde_json::Serializer::new(text), &options)?)
}

#[cfg(test)]
mod tests {
    use lockkeeper_wire::etcd::{self as wire, response_op::Response};

    use super::*;

    fn assert_parts_equal_whole(response: &impl Reply) {
        let convert = |part_bytes| {
            let mut text = Vec::new();
            let message = descriptor(&response.type_name()).unwrap();
            write(&message, &response.encode_to_vec(), part_bytes, &mut text).unwrap();
            serde_json::from_slice::<serde_json::Value>(&text).unwrap()
        };
        for part_bytes in [0, 10, 30] {
            assert_eq!(convert(part_bytes), convert(usize::MAX));
        }
    }

    #[test]
    fn response_has_the_same_value_when_it_is_converted_in_parts() {
        let header = Some(wire::ResponseHeader { revision: 7, ..Default::default() });
        let kv = wire::KeyValue { key: "k".into(), version: 2, ..Default::default() };
        let kvs = vec![kv.clone(), wire::KeyValue::default(), kv.clone()];
        let range = wire::RangeResponse { header, kvs: kvs.clone(), more: true, count: 9 };
        let deleted = wire::DeleteRangeResponse { header: None, deleted: 0, prev_kvs: kvs };
        let responses = [
            Response::ResponseRange(range),
            Response::ResponseDeleteRange(deleted),
            Response::ResponsePut(wire::PutResponse::default()),
        ];
        let responses = responses.map(|it| wire::ResponseOp { response: Some(it) }).into();
        assert_parts_equal_whole(&wire::TxnResponse { header, succeeded: true, responses });
        let event = wire::Event { r#type: 1, kv: Some(kv.clone()), prev_kv: Some(kv) };
        let events = vec![event; 2];
        assert_parts_equal_whole(&wire::WatchResponse { header, events, ..Default::default() });
        let keys = vec!["a".into(), "b".into()];
        assert_parts_equal_whole(&wire::LeaseTimeToLiveResponse { keys, ..Default::default() });
    }
}
