//! A minimal client for etcd's v3 API: gRPC over HTTP/2, with manual encoding of the few protobuf messages that the
//! benchmark needs. Field numbers come from etcd's rpc.proto and kv.proto.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use tokio::net::TcpStream;

/// An HTTP/2 connection, shared by all clones.
#[derive(Clone)]
pub struct GrpcChannel {
    sender: SendRequest<Bytes>,
    authority: String,
}

/// A key's value and modification revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdVersionedValue {
    pub value: Bytes,
    pub mod_revision: u64,
}

impl GrpcChannel {
    pub async fn open(address: &str) -> io::Result<GrpcChannel> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
        // The connection task exits when the last clone of the channel is dropped.
        drop(tokio::spawn(connection));
        Ok(GrpcChannel { sender, authority: address.to_owned() })
    }

    /// Returns the responding member's ID and the ID of its known leader.
    pub async fn status(&mut self) -> io::Result<(u64, u64)> {
        let reply = self.call("/etcdserverpb.Maintenance/Status", BytesMut::new()).await?;
        let (mut member, mut leader) = (0, 0);
        for (field, value) in ProtobufFieldIter(&reply) {
            match (field, value) {
                (1, ProtobufFieldValue::Bytes(header)) => member = read_varint_field(header, 2),
                (4, ProtobufFieldValue::Varint(id)) => leader = id,
                _ => {}
            }
        }
        Ok((member, leader))
    }

    pub async fn put(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        self.call("/etcdserverpb.KV/Put", encode_put_request(key, value)).await.map(drop)
    }

    /// Reads a key, returning an empty value if it is absent. The read is linearizable unless `allow_stale` is set.
    pub async fn get(&mut self, key: &str, allow_stale: bool) -> io::Result<EtcdVersionedValue> {
        let mut request = encode_range_request(key);
        if allow_stale {
            put_varint_field(&mut request, 7, 1); // serializable
        }
        let reply = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(parse_first_kv(&reply).unwrap_or_default())
    }

    /// Writes `value` if the key's modification revision equals `mod_revision`, and returns the new revision. Otherwise
    /// returns the key's current value.
    pub async fn compare_and_swap(
        &mut self,
        key: &str,
        mod_revision: u64,
        value: &[u8],
    ) -> io::Result<Result<u64, Option<EtcdVersionedValue>>> {
        let mut compare = BytesMut::new();
        put_varint_field(&mut compare, 2, 2); // target: MOD; result defaults to EQUAL
        put_bytes_field(&mut compare, 3, key.as_bytes());
        put_varint_field(&mut compare, 6, mod_revision);
        let (mut success, mut failure) = (BytesMut::new(), BytesMut::new());
        put_bytes_field(&mut success, 2, &encode_put_request(key, value));
        put_bytes_field(&mut failure, 1, &encode_range_request(key));
        let mut request = BytesMut::new();
        put_bytes_field(&mut request, 1, &compare);
        put_bytes_field(&mut request, 2, &success);
        put_bytes_field(&mut request, 3, &failure);
        let reply = self.call("/etcdserverpb.KV/Txn", request).await?;
        let (mut revision, mut succeeded, mut current) = (0, false, None);
        for (field, value) in ProtobufFieldIter(&reply) {
            match (field, value) {
                (1, ProtobufFieldValue::Bytes(header)) => revision = read_varint_field(header, 3),
                (2, ProtobufFieldValue::Varint(flag)) => succeeded = flag == 1,
                (3, ProtobufFieldValue::Bytes(response)) => {
                    current = ProtobufFieldIter(response).find_map(|(_, value)| match value {
                        ProtobufFieldValue::Bytes(range) => parse_first_kv(range),
                        ProtobufFieldValue::Varint(_) => None,
                    });
                }
                _ => {}
            }
        }
        Ok(if succeeded { Ok(revision) } else { Err(current) })
    }

    /// Performs a unary gRPC call and returns the response message.
    async fn call(&mut self, method: &'static str, message: BytesMut) -> io::Result<BytesMut> {
        let uri = format!("http://{}{method}", self.authority);
        let request = http::Request::post(uri).header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(()).map_err(io::Error::other)?;
        let mut framed = BytesMut::with_capacity(5 + message.len());
        framed.put_u8(0); // not compressed
        framed.put_u32(message.len() as u32);
        framed.extend_from_slice(&message);

        let mut sender = self.sender.clone().ready().await.map_err(io::Error::other)?;
        let (response, mut body) = sender.send_request(request, false).map_err(io::Error::other)?;
        body.send_data(framed.freeze(), true).map_err(io::Error::other)?;
        let mut response = response.await.map_err(io::Error::other)?.into_body();
        let mut reply = BytesMut::new();
        while let Some(data) = response.data().await {
            let data = data.map_err(io::Error::other)?;
            response.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
            reply.extend_from_slice(&data);
        }
        let trailers = response.trailers().await.map_err(io::Error::other)?.unwrap_or_default();
        if trailers.get("grpc-status").is_none_or(|status| status != "0") || reply.len() < 5 {
            return Err(io::Error::other(format!("etcd request failed: {trailers:?}")));
        }
        Ok(reply.split_off(5))
    }
}

fn encode_put_request(key: &str, value: &[u8]) -> BytesMut {
    let mut message = BytesMut::with_capacity(key.len() + value.len() + 8);
    put_bytes_field(&mut message, 1, key.as_bytes());
    put_bytes_field(&mut message, 2, value);
    message
}

fn encode_range_request(key: &str) -> BytesMut {
    let mut message = BytesMut::new();
    put_bytes_field(&mut message, 1, key.as_bytes());
    message
}

fn parse_first_kv(range: &[u8]) -> Option<EtcdVersionedValue> {
    let pair = ProtobufFieldIter(range).find_map(|(field, value)| match (field, value) {
        (2, ProtobufFieldValue::Bytes(pair)) => Some(pair),
        _ => None,
    })?;
    let mut current = EtcdVersionedValue::default();
    for (field, value) in ProtobufFieldIter(pair) {
        match (field, value) {
            (3, ProtobufFieldValue::Varint(revision)) => current.mod_revision = revision,
            (5, ProtobufFieldValue::Bytes(value)) => current.value = Bytes::copy_from_slice(value),
            _ => {}
        }
    }
    Some(current)
}

/// Returns the value of a varint field, or 0 if the field is absent.
fn read_varint_field(message: &[u8], field_number: u64) -> u64 {
    ProtobufFieldIter(message)
        .find_map(|(field, value)| match value {
            ProtobufFieldValue::Varint(number) if field == field_number => Some(number),
            _ => None,
        })
        .unwrap_or(0)
}

fn put_varint(message: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        message.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    message.put_u8(number as u8);
}

fn put_varint_field(message: &mut BytesMut, field: u64, number: u64) {
    put_varint(message, field << 3);
    put_varint(message, number);
}

fn put_bytes_field(message: &mut BytesMut, field: u64, bytes: &[u8]) {
    put_varint(message, field << 3 | 2);
    put_varint(message, bytes.len() as u64);
    message.extend_from_slice(bytes);
}

enum ProtobufFieldValue<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
}

/// Iterates over a protobuf message that contains only varint and length-delimited fields.
struct ProtobufFieldIter<'a>(&'a [u8]);

impl<'a> ProtobufFieldIter<'a> {
    fn read_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let (&byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

impl<'a> Iterator for ProtobufFieldIter<'a> {
    type Item = (u64, ProtobufFieldValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let tag = self.read_varint()?;
        let value = match tag & 7 {
            0 => ProtobufFieldValue::Varint(self.read_varint()?),
            2 => {
                let length = self.read_varint()? as usize;
                let (bytes, rest) = self.0.split_at_checked(length)?;
                self.0 = rest;
                ProtobufFieldValue::Bytes(bytes)
            }
            _ => return None,
        };
        Some((tag >> 3, value))
    }
}
