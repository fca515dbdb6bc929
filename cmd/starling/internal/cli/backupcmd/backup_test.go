package backupcmd

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/starling-kv/starling/internal/backup"
)

// The user must be warned when a backup may be incomplete.
func TestWarnAboutUnreachable(t *testing.T) {
	var reported strings.Builder
	warnAboutUnreachable(&reported, &backup.Manifest{})
	if reported.Len() > 0 {
		t.Errorf("warning for a complete backup: %s", reported.String())
	}
	warnAboutUnreachable(&reported, &backup.Manifest{Unreachable: map[string]int{"n2": 3, "n10": 1}})
	if !strings.Contains(reported.String(), "n2, n10") {
		t.Errorf("%q does not name the members in order", reported.String())
	}
}

// A node of release 0.3 ignores the request to restore deleted keys, and reports the keys as present. The
// command must not report that as a success.
func TestUndeleteAtAnOldNode(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"restored":0,"there":1,"deleted":null,"failed":null}`)
	}))
	defer server.Close()
	s := newTestCluster([]string{"n1"}, server.URL, "n1")
	records := []backup.Record{{Raw: []byte("{}\n")}}
	s.SetRestoreSource(&backup.Manifest{}, true)
	if got, err := s.Undelete(t.Context(), []backup.KeyBatch{{Records: records, Count: 1}}); !errors.Is(err, errCannotUndelete) {
		t.Errorf("with --deleted: %+v, %v", got, err)
	}
	s.SetRestoreSource(&backup.Manifest{}, false)
	if got, err := s.Restore(t.Context(), records); err != nil || got.Present != 1 || !s.oldNodeCounted.Load() {
		t.Errorf("without --deleted: %+v, %v, warning: %v", got, err, s.oldNodeCounted.Load())
	}
}
