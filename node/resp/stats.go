package resp

import (
	"errors"
	"slices"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// FailureCodes are the first words of the errors that mean that the cluster could not serve a valid command.
// They correspond to the HTTP statuses 503, 504 and 507.
var FailureCodes = [...]string{"LOADING", "NOREPLICAS", "OOM", "TIMEOUT", "TRYAGAIN"}

// countFailure counts a command's error if the cluster caused it, and ignores the client's own mistakes.
func (s *Server) countFailure(err error) {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		return
	}
	code, _, _ := strings.Cut(ErrorPrefix(e), " ")
	if i := slices.Index(FailureCodes[:], code); i >= 0 {
		s.failures[i].Add(1)
	}
}

// Commands returns the number of commands that the server has processed.
func (s *Server) Commands() int64 { return s.commands.Load() }

// Failures returns the number of commands that failed with FailureCodes[i].
func (s *Server) Failures(i int) uint64 { return s.failures[i].Load() }

// OpenConnections returns the number of connected clients.
func (s *Server) OpenConnections() int { return len(s.conns.All()) }
