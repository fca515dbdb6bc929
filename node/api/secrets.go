package api

import "github.com/valyala/fasthttp"

func (s *Server) secrets(x *exchange) error {
	if _, err := parseQuery(x.query, []param[struct{}](nil)); err != nil {
		return err
	}
	x.answerJSON(fasthttp.StatusOK, s.inspector.Secrets())
	return nil
}
