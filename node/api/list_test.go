package api

import (
	"context"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

func TestListTranslates(t *testing.T) {
	for _, tt := range []struct {
		target string
		want   coordinator.List
	}{
		{"/kv/b", coordinator.List{Bucket: "b"}},
		{
			"/kv/b?prefix=a%2Fb&after=a%2Fb%ff&limit=10&siblings=true&n=5&r=all&timeout=2s",
			coordinator.List{
				Bucket: "b", Prefix: "a/b", After: "a/b\xff", Limit: 10, Siblings: true,
				Options: coordinator.Options{N: 5, R: coordinator.All, Timeout: 2 * time.Second},
			},
		},
	} {
		var got coordinator.List
		n := startServer(t, &fakeKV{list: func(_ context.Context, l coordinator.List) (coordinator.Listed, error) {
			got = l
			return coordinator.Listed{}, nil
		}})
		if a := n.do("GET", tt.target, ""); a.status != 200 || strings.TrimSpace(a.body) != `{"keys":[]}` {
			t.Errorf("%d %s", a.status, a.body)
		}
		if !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%s: asked %+v\nwant %+v", tt.target, got, tt.want)
		}
	}
}

func TestListResponse(t *testing.T) {
	page := coordinator.Listed{Next: "\xff"}
	for _, name := range []string{"a", "é/b", "\xff"} {
		page.Keys = append(page.Keys, coordinator.ListedKey{Name: name})
	}
	n := startServer(t, &fakeKV{list: func(context.Context, coordinator.List) (coordinator.Listed, error) { return page, nil }})
	want := `{"keys":["a","é/b",{"base64":"/w=="}],"next":{"base64":"/w=="}}`
	if a := n.do("GET", "/kv/b", ""); a.status != 200 || strings.TrimSpace(a.body) != want {
		t.Errorf("%d %s", a.status, a.body)
	}
	if a := n.do("HEAD", "/kv/b", ""); a.status != 200 || a.body != "" {
		t.Errorf("%d %s", a.status, a.body)
	}
}

func TestListRefuses(t *testing.T) {
	making := &kv.Error{Code: kv.CodeNotReady, Message: "the index is being made", RetryAfter: 5 * time.Second}
	n := startServer(t, &fakeKV{list: func(context.Context, coordinator.List) (coordinator.Listed, error) {
		return coordinator.Listed{}, making
	}})
	for target, want := range map[string]int{
		"/kv/b": 503, "/kv/b?limit=0": 400, "/kv/b?limit=1001": 400, "/kv/b?w=2": 400, "/kv/b?siblings=yes": 400, "/kv/": 400, "/kv/a%2fb": 400,
	} {
		if a := n.do("GET", target, ""); a.status != want {
			t.Errorf("%s: %d %s, want %d", target, a.status, a.body, want)
		}
	}
}
