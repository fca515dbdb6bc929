package api

import (
	"context"
	"reflect"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/rebalance"
	"github.com/starling-kv/starling/node/api/admin"
)

// fakeRebalancer records the last change request. Set its refused field to make requests fail.
type fakeRebalancer struct {
	request      rebalance.ChangeRequest
	appliedBasis string // the plan fingerprint that was passed to Apply
	refused      error
}

func (o *fakeRebalancer) Plan(_ context.Context, req rebalance.ChangeRequest) (rebalance.Plan, error) {
	o.request = req
	return rebalance.Plan{ChangeRequest: req, Title: "layout 2"}, o.refused
}

func (o *fakeRebalancer) Apply(ctx context.Context, req rebalance.ChangeRequest, basis string) (rebalance.Plan, error) {
	o.appliedBasis = basis
	return o.Plan(ctx, req)
}

func TestChangeRequests(t *testing.T) {
	fake := new(fakeRebalancer)
	n := startServer(t, new(fakeKV), func(o *Options) { o.Rebalancer = fake })
	weight, zone := uint32(2), ""
	want := rebalance.ChangeRequest{Kind: rebalance.KindSet, Nodes: []string{"n1", "n2"}, Weight: &weight, Zone: &zone, Minority: true}
	const target = "/change?order=set&nodes=n1,n2&weight=2&zone=&minority=true&basis=c0ffee"
	if a := n.adminGet(target); a.status != 200 || !strings.Contains(a.body, `"title":"layout 2"`) || fake.appliedBasis != "" {
		t.Errorf("%+v", a)
	}
	if a := do(t, n.admin, "POST", target, ""); a.status != 200 || fake.appliedBasis != "c0ffee" || !reflect.DeepEqual(fake.request, want) {
		t.Errorf("%+v, request %+v", a, fake)
	}
	if a := do(t, n.data, "POST", target, ""); a.status != 404 {
		t.Errorf("the data port serves /change: %+v", a)
	}
	for _, c := range []struct {
		refused error
		status  int
		code    string
	}{
		{&rebalance.RefusedError{Reasons: []string{"no"}}, 409, "refused"},
		{&rebalance.RefusedError{Reasons: []string{"no"}, Invalid: true}, 400, "bad_request"},
		{admin.ErrPlanChanged, 409, "replanned"},
	} {
		fake.refused = c.refused
		if a := do(t, n.admin, "POST", "/change?order=join&nodes=n4", ""); a.status != c.status || !strings.Contains(a.body, c.code) {
			t.Errorf("%v: %+v", c.refused, a)
		}
	}
	if a := n.adminGet("/change?order=set&nodes=n1&weight=-1"); a.status != 400 || !strings.Contains(a.body, "0 or greater") {
		t.Errorf("%+v", a)
	}
}
