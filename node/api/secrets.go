package api

import "github.com/valyala/fasthttp"

func (s *AdminService) secrets(x *Exchange) error {
	if _, err := Query(x.Query, []Param[struct{}](nil)); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, s.Inspector.Secrets())
	return nil
}
