package setup

import (
	"context"
	"encoding/json"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link"
)

// noticeTimeout limits a probe or the notice of a removal at one address.
const noticeTimeout = 10 * time.Second

// notice is a message to a peer under the link's own token. An empty one only tests the connection.
type notice struct {
	Removed       bool `json:"removed"`
	Resync        bool `json:"resync"`
	WantsProgress bool `json:"wants_progress"`
}

type noticeReply struct {
	Link     bucket.LinkID `json:"link"`
	Progress *LinkProgress `json:"progress"`
}

// ServeNotice handles a notice from a peer. The caller must have checked that its token belongs to the link id.
func (m *Manager) ServeNotice(ctx context.Context, name string, id bucket.LinkID, body []byte) (_ []byte, err error) {
	var n notice
	if err := json.Unmarshal(body, &n); err != nil {
		return nil, newBadRequest("the notice is not valid JSON: use starling link")
	}
	reply := noticeReply{Link: id}
	switch l, exists := m.getEntry(name).FindLink(id); {
	case exists && n.Removed:
		_, err = m.removeLink(ctx, name, l, true)
	case n.Resync:
		_, err = m.countResync(ctx, name, id)
	case n.WantsProgress:
		reply.Progress = m.findProgress(ctx, id)
	}
	return encodeJSON(reply), err
}

// findWorkingAddress returns the address that this node's sender uses. Others may belong to replaced nodes, and never respond.
func (m *Manager) findWorkingAddress(id bucket.LinkID) string {
	for _, s := range m.cfg.Cluster.LinkStatus() {
		if bucket.LinkID(s.Link) == id {
			return s.Address
		}
	}
	return ""
}

// sendNotice waits up to timeout for each address, and twice as long in total.
func (m *Manager) sendNotice(ctx context.Context, name string, l bucket.Link, n notice, timeout time.Duration) (r noticeReply, err error) {
	token, ok := m.cfg.Secrets().Unseal(l.Contact.SealedToken)
	if !ok {
		return r, newRefusal("the link was added under another cluster secret; if this cluster is a copy, leave the peer as it is")
	}
	ctx, cancel := context.WithTimeout(ctx, 2*timeout)
	defer cancel()
	call := link.Call{CA: l.Contact.CA, Token: token, Bucket: name, Method: link.MethodNotice, Body: encodeJSON(n)}
	body, _, err := m.callAny(ctx, l.Contact.ListAddresses(m.findWorkingAddress(l.ID), 0), call, timeout)
	if err == nil && (json.Unmarshal(body, &r) != nil || r.Link != l.ID) {
		return noticeReply{}, newRefusal("the response does not come from a Starling node")
	}
	return r, err
}
