package lockkeeper

import (
	"context"
	"encoding/binary"
	"io"
	"net"
)

const (
	nativeHandshake = "\x89LOCKKPR\x00\x00\x00\x01"
	// statusRequest is a frame with a ClusterStatus request. Its ID is 10, a line feed, so that an
	// HTTP proxy rejects the request at once.
	statusRequest = "\x00\x00\x00\x05\x08\x0a\x92\x02\x00"

	responseClusterField = 24
	clusterIDField       = 1
	clusterMembersField  = 5
)

// clusterStatus is a server's response to a survey. It is the zero value if the server is silent.
type clusterStatus struct {
	hasResponded bool
	// id is empty if the server reports no cluster.
	id      string
	members int
}

// queryCluster uses the native protocol, because the HTTP route waits for the leader and for every
// silent member.
func queryCluster(ctx context.Context, address string) clusterStatus {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return clusterStatus{}
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if _, err := io.WriteString(conn, nativeHandshake+statusRequest); err != nil {
		return clusterStatus{}
	}
	head := make([]byte, len(nativeHandshake)+4)
	_, err = io.ReadFull(conn, head)
	if err != nil || string(head[:len(head)-4]) != nativeHandshake {
		return clusterStatus{}
	}
	size := min(binary.BigEndian.Uint32(head[len(head)-4:]), maxResponseBytes)
	message, _ := io.ReadAll(io.LimitReader(conn, int64(size)))
	cluster := bytesField(message, responseClusterField)
	return clusterStatus{
		hasResponded: true,
		id:           string(bytesField(cluster, clusterIDField)),
		members:      len(bytesFields(cluster, clusterMembersField)),
	}
}

// bytesField returns a length-delimited field of a protobuf message, or nil.
func bytesField(message []byte, field uint64) []byte {
	if values := bytesFields(message, field); len(values) > 0 {
		return values[0]
	}
	return nil
}

// bytesFields returns all values of a length-delimited field of a protobuf message.
func bytesFields(message []byte, field uint64) (values [][]byte) {
	const fixed64, delimited, fixed32 = 1, 2, 5
	varint := func() uint64 {
		value, size := binary.Uvarint(message)
		if size <= 0 {
			size = len(message)
		}
		message = message[size:]
		return value
	}
	for len(message) > 0 {
		var size uint64
		tag := varint()
		switch tag & 7 {
		case fixed64:
			size = 8
		case fixed32:
			size = 4
		case delimited:
			size = varint()
		default:
			varint()
		}
		if size > uint64(len(message)) {
			break
		} else if tag == field<<3|delimited {
			values = append(values, message[:size])
		}
		message = message[size:]
	}
	return values
}
