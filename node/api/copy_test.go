package api

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
)

// A copy needs a token that may read the source bucket and write the target bucket.
func TestCopying(t *testing.T) {
	table := new(fakeAccess)
	store := &fakeKV{list: func(_ context.Context, l coordinator.List) (coordinator.ListResult, error) {
		if l.Bucket == "none" {
			return coordinator.ListResult{}, nil
		}
		return coordinator.ListResult{Keys: []coordinator.ListedKey{{Name: "a"}, {Name: "b"}}, Next: "b"}, nil
	}}
	var once sync.Once
	n := startServer(t, store, withAccess(table), func(o *Options) {
		o.Copy = func(_ context.Context, from wholekey.Source, to wholekey.Target, _ wholekey.CopyMode) (_ bool, err error) {
			once.Do(func() { err = &kv.Error{Code: kv.CodeTimeout} }) // fail once, so that the handler has to retry
			if err != nil {
				return false, err
			}
			if from.Name == "b" {
				return false, errors.New("no room")
			}
			return from.Key() == kv.Key{Bucket: "more", Name: "a"} && to.Key == kv.Key{Bucket: "b", Name: "a"}, nil
		}
	})
	may := func(role access.Role, bucket string) string {
		text, _, err := table.createToken(access.Grant{Role: role, Buckets: []string{bucket}})
		if err != nil {
			t.Fatal(err)
		}
		return "Authorization: Bearer " + text
	}
	all, one := may(access.Write, "*"), may(access.Write, "b")
	table.requireTokens()
	for _, c := range []struct {
		target, caller string
		status         int
		wantText       string
	}{
		{"/copy/b?from=more", all, 200, `{"copied":1,"same":0,"deleted":0,"failed":[{"key":"b","error":"no room"}],"next":"b"}`},
		{"/copy/b?from=more", one, 403, "read"},
		{"/copy/b?from=b", all, 400, "itself"},
		{"/copy/b", all, 400, "from"},
		{"/copy/b?from=more&missing=true&delete=true", all, 400, "choose one"},
		{"/copy/none?from=b", all, 404, "starling bucket set none"},
	} {
		if a := do(t, n.admin, "POST", c.target, "", c.caller); a.status != c.status || !strings.Contains(a.body, c.wantText) {
			t.Errorf("%s: %d %s, want %d %s", c.target, a.status, a.body, c.status, c.wantText)
		}
	}
}
