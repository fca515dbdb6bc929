package api

import "github.com/valyala/fasthttp"

// acknowledgeLoss ends this node's report of lost partitions, and responds with the node's state.
func (s *AdminService) acknowledgeLoss(x *Exchange) error {
	return s.applyDecision(x, s.Repairs.AcknowledgeLoss)
}

// confirmStart lets this node take part without the confirmation of the members that are down, and
// responds with the node's state. The node may need a moment before it reports that it takes part.
func (s *AdminService) confirmStart(x *Exchange) error {
	return s.applyDecision(x, s.Repairs.ConfirmStart)
}

// applyDecision applies an operator's decision, which has no parameters.
func (s *AdminService) applyDecision(x *Exchange, apply func() error) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
		return err
	}
	if err := apply(); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Repairs.Repairs())
	return nil
}
