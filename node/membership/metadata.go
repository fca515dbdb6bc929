package membership

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"

	"github.com/hashicorp/memberlist"

	"github.com/starling-kv/starling/internal/wire"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/ring"
)

// metadata is the description of a node that accompanies each of its announcements. The fields that can
// change have a fixed length, so the size limit needs to be checked only at startup. The encoding is:
//
//	byte      encoding version, 1
//	byte      flags
//	8 bytes   node id
//	8 bytes   start number
//	16 bytes  cluster id; zero if the node is not bound to a cluster
//	8 bytes   view digest; zero if the node knows no layout
//	4 bytes   weight
//	string    peer address
//	string    client URL
//	string    zone
type metadata struct {
	id          kv.NodeID
	start       uint64
	cluster     ring.ClusterID
	digest      uint64
	weight      uint32
	peerAddress string
	clientURL   string
	zone        string
	bootstraps  bool // the node is configured to create a cluster, and is not yet bound to one
	leaving     bool // the node is shutting down gracefully
}

const (
	metadataEncoding = 1

	flagBootstraps = 1 << 0
	flagLeaving    = 1 << 1
	knownFlags     = flagBootstraps | flagLeaving
)

var (
	errNoNodeID = errors.New("node id 0 stands for no node")
	errVersion  = errors.New("unknown encoding version: one of the two nodes runs a Starling of another generation")
)

func (m metadata) encode() []byte {
	var flags byte
	if m.bootstraps {
		flags |= flagBootstraps
	}
	if m.leaving {
		flags |= flagLeaving
	}
	dst := []byte{metadataEncoding, flags}
	dst = binary.BigEndian.AppendUint64(dst, uint64(m.id))
	dst = binary.BigEndian.AppendUint64(dst, m.start)
	dst = append(dst, m.cluster[:]...)
	dst = binary.BigEndian.AppendUint64(dst, m.digest)
	dst = binary.BigEndian.AppendUint32(dst, m.weight)
	dst = wire.AppendString(dst, m.peerAddress)
	dst = wire.AppendString(dst, m.clientURL)
	return wire.AppendString(dst, m.zone)
}

// decodeMetadata decodes the output of [metadata.encode], and rejects any other input.
func decodeMetadata(b []byte) (metadata, error) {
	r := wire.NewReader(b)
	if v := r.Byte(); v != metadataEncoding && r.Err() == nil {
		r.Fail(fmt.Errorf("%w (%d)", errVersion, v))
	}
	flags := r.Byte()
	m := metadata{
		bootstraps:  flags&flagBootstraps != 0,
		leaving:     flags&flagLeaving != 0,
		id:          kv.NodeID(r.Uint64()),
		start:       r.Uint64(),
		cluster:     readClusterID(r),
		digest:      r.Uint64(),
		weight:      r.Uint32(),
		peerAddress: r.String(memberlist.MetaMaxSize),
		clientURL:   r.String(memberlist.MetaMaxSize),
		zone:        r.String(ring.MaxNameLen),
	}
	switch {
	case flags&^knownFlags != 0, m.cluster == (ring.ClusterID{}) && m.digest != 0:
		r.Fail(wire.ErrBadValue)
	case m.id == 0:
		r.Fail(errNoNodeID)
	}
	if err := r.Close(); err != nil {
		return metadata{}, fmt.Errorf("node metadata: %w", err)
	}
	return m, nil
}

func readClusterID(r *wire.Reader) (id ring.ClusterID) {
	binary.BigEndian.PutUint64(id[:8], r.Uint64())
	binary.BigEndian.PutUint64(id[8:], r.Uint64())
	return id
}

// validate returns an error if m has a value that is not allowed in a layout, or is not safe to display.
func (m metadata) validate() error {
	switch {
	case !isHostPort(m.peerAddress):
		return fmt.Errorf("peer address %q: use host:port", m.peerAddress)
	case m.clientURL != "" && !isURL(m.clientURL):
		return fmt.Errorf("client URL %q: use http://host:port or https://host:port", m.clientURL)
	case m.zone != "" && !isValidName(m.zone):
		return fmt.Errorf("zone %q: use at most %d of A-Z a-z 0-9 . _ -", m.zone, ring.MaxNameLen)
	}
	return nil
}

// isValidName reports whether s is allowed as a node or zone name in a layout.
func isValidName(s string) bool {
	const allowed = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-"
	return s != "" && len(s) <= ring.MaxNameLen && strings.Trim(s, allowed) == ""
}

func isHostPort(s string) bool {
	host, port, err := net.SplitHostPort(s)
	return err == nil && host != "" && isPort(port) && isGraphicASCII(s)
}

func isPort(s string) bool {
	n, err := strconv.ParseUint(s, 10, 16)
	return err == nil && n > 0
}

func isURL(s string) bool {
	u, err := url.Parse(s)
	return err == nil && (u.Scheme == "http" || u.Scheme == "https") && u.Host != "" && isGraphicASCII(s)
}

// isGraphicASCII reports whether s consists of printable ASCII characters other than space.
func isGraphicASCII(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}
