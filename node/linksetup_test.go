package node

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/link/setup"
)

// joinBucket links a bucket of two clusters, as starling link add does.
func joinBucket(tb testing.TB, joiner, source *Node, name string, types bool) error {
	tb.Helper()
	r := setup.AddLinkRequest{From: []string{source.ClientURL()}, PeerToken: source.currentSecrets().Admins().Token(), Types: types}
	_, err := joiner.LinkSetup().Add(tb.Context(), name, r, func(setup.AddLinkProgress) error { return nil })
	return err
}

func TestLinkSetup(t *testing.T) {
	t.Parallel()
	east, west := startCluster(t, 3)[0], startCluster(t, 3)[0]
	doRequest(t, http.MethodPost, east.ClientURL()+"/v1/set/carts/ann", nil, strings.NewReader(`{"add": ["milk"]}`))
	doRequest(t, http.MethodPut, east.ClientURL()+"/v1/buckets/latest", nil, strings.NewReader(`{"policy": "lww"}`))
	for want, err := range map[string]error{
		"is this cluster": joinBucket(t, east, east, "carts", true),
		"must be empty":   joinBucket(t, east, west, "carts", true),
		"add --types":     joinBucket(t, west, east, "carts", false),
		"--policy lww":    joinBucket(t, west, east, "latest", false),
		"<nil>":           joinBucket(t, west, east, "carts", true),
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Fatalf("got %v, want %q", err, want)
		}
	}
	e, _ := west.Buckets().Get("carts")
	token, _ := west.UnsealLinkToken(e.Links()[0])
	if strings.Contains(string(west.Buckets().Append(nil)), token) {
		t.Error("the token is stored unencrypted")
	}
	requireStatus := func(path string, want int) {
		t.Helper()
		header := map[string]string{"Authorization": "Bearer " + token}
		if res := doRequest(t, http.MethodPost, east.ClientURL()+path, header, strings.NewReader("{}")); res.status != want {
			t.Errorf("%s: %d %s", path, res.status, res.body)
		}
	}
	requireStatus("/v1/link-notice/carts", http.StatusOK)
	requireStatus("/v1/link-notice/latest", http.StatusUnauthorized)
	requireStatus("/v1/link-setup/carts", http.StatusUnauthorized)

	doRequest(t, http.MethodPost, west.ClientURL()+"/v1/link-resync/carts", nil, nil)
	if e, _ := east.Buckets().Get("carts"); e.Links()[0].Resyncs != 1 {
		t.Error("the resync has not reached the peer")
	}
	doRequest(t, http.MethodPost, west.ClientURL()+"/v1/link-remove/carts", nil, nil)
	requireStatus("/v1/link-notice/carts", http.StatusUnauthorized)
	if s := east.LinkSetup().Status(t.Context(), true); len(s.Links) != 0 || len(s.Removed) != 1 || !s.Removed[0].ByPeer {
		t.Errorf("the peer's status: %+v", s)
	}
}
