package peer

import (
	"context"
	"errors"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/link"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/transport"
)

// These methods need no gate, because a link can be added only once all members know them.
const (
	methodLinkMember  transport.Method = 170
	methodLinkNumbers transport.Method = 180
)

var errPlanOutdated = errors.New("the layout has changed")

// CallLinkMember implements [link.Members].
func (c *Client) CallLinkMember(ctx context.Context, to kv.NodeID, req *link.MemberRequest) (reply link.MemberReply, err error) {
	call := func(f message.Fence) (link.MemberReply, error) {
		fenced := *req
		fenced.Fence = f
		return callDecoded(ctx, c, to, methodLinkMember, &fenced, link.DecodeMemberReply)
	}
	err = c.withAgreedView(func(f message.Fence) (err error) {
		if f.Digest != req.Fence.Digest { // the caller counts a majority of the replicas in its own view
			return errPlanOutdated
		}
		reply, err = sendViewOnceSync(c, to, f, call)
		return err
	})
	return reply, err
}

func (s *Server) serveLinkMember(ctx context.Context, from kv.NodeID, req *link.MemberRequest) (link.MemberReply, error) {
	if err := s.learnAttachedView(from, req.Fence); err != nil {
		return link.MemberReply{}, err
	}
	return s.LinkTraffic.ServeMember(ctx, req)
}

// FetchLinkNumbers implements [link.Members].
func (c *Client) FetchLinkNumbers(ctx context.Context, from kv.NodeID) (link.NumberList, error) {
	return callDecoded(ctx, c, from, methodLinkNumbers, emptyRequest{}, link.DecodeNumberList)
}

func (s *Server) serveLinkNumbers(context.Context, kv.NodeID, emptyRequest) (link.NumberList, error) {
	return s.LinkTraffic.ListNumbers()
}

func (s *Server) addLinkTrafficHandler(m map[transport.Method]handler) {
	if s.LinkTraffic != nil {
		m[methodLinkMember] = newHandler(s, nil, link.DecodeMemberRequest, s.serveLinkMember)
		m[methodLinkNumbers] = newHandler(s, nil, decodeEmptyRequest, s.serveLinkNumbers)
	}
}
