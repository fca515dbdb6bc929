package api

import "github.com/valyala/fasthttp"

// acknowledgeLoss ends this node's report of lost partitions, and responds with the node's state.
func (s *Server) acknowledgeLoss(x *Exchange) error {
	return s.applyDecision(x, s.repairs.AcknowledgeLoss)
}

// confirmStart lets this node take part without the confirmation of the members that are down, and
// responds with the node's state. The node may need a moment before it reports that it takes part.
func (s *Server) confirmStart(x *Exchange) error { return s.applyDecision(x, s.repairs.ConfirmStart) }

// applyDecision applies an operator's decision, which has no parameters.
func (s *Server) applyDecision(x *Exchange, apply func() error) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
		return err
	}
	if err := apply(); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.repairs.Repairs())
	return nil
}
