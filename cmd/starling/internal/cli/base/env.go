package base

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/alecthomas/kong"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/backup/cluster"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// Env is a command's access to the process and the outside world. Tests substitute their own streams, clock,
// variables and node.
type Env struct {
	Stdin            io.Reader
	Stdout, Stderr   io.Writer
	IsTerminal       bool // whether Stderr is a terminal
	IsOutputTerminal bool // whether Stdout is a terminal
	Now              func() time.Time
	Getenv           func(string) string
	StartNode        func(context.Context, node.Config, *zap.Logger) (RunningNode, error)
	StartExport      StartExportFunc // may be nil
}

// StartExportFunc sets cfg.TraceExporter if the environment names an OpenTelemetry collector. The caller calls stop once the node
// has closed.
type StartExportFunc func(ctx context.Context, cfg *node.Config, s ExportSettings, log *zap.Logger) (stop func())

// ExportSettings holds the node's own settings for the export of traces.
type ExportSettings struct {
	Rate      int // in traces per second
	OmitsKeys bool
}

// RunningNode is the part of a started node that the serve command uses.
type RunningNode interface {
	// Pending lists what the node is still waiting for. The list is empty once the node can serve requests
	// and has received its share of the data.
	Pending() []string
	// Wait blocks until the node stops, and returns the error that stopped it.
	Wait() error
	Close() error
	// Rejoin decides whether to restart a node that stopped with the given error. Suppose that the
	// node has an empty disk, and the cluster already has a member with the node's name. Rejoin returns nil
	// if the caller should start the node again, to replace that member. It does the same for a standby that was
	// promoted. Otherwise it returns the error to report.
	Rejoin(failed error) error
}

// The exit codes of the program. Scripts depend on them.
const (
	ExitFailure    = 1
	ExitUsage      = 2
	ExitNotFound   = 3
	ExitSiblings   = 4
	ExitUnknown    = 5
	ExitNoResponse = 6
)

// ExitCodesHelp describes the exit codes for --help.
const ExitCodesHelp = `  0  success
  1  failure (also if doctor finds a problem, or import or verify fails in part)
  2  invalid command line, configuration or request
  3  the key has no value
  4  the key has several values (siblings)
  5  the write may or may not have been applied
  6  no node responded`

// exitError is an error that carries its own exit code.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }

func (e *exitError) Unwrap() error { return e.err }

// WithExitCode returns an error that wraps err and makes the process exit with code.
func WithExitCode(code int, err error) error { return &exitError{code, err} }

// Usagef returns an error for a mistake in the command line or the configuration. Its exit code is ExitUsage.
func Usagef(format string, args ...any) error {
	return WithExitCode(ExitUsage, fmt.Errorf(format, args...))
}

// ExitCode returns the process exit code for err, or 0 if err is nil.
func ExitCode(err error) int {
	if err == nil {
		return 0
	}
	if e, ok := errors.AsType[*exitError](err); ok {
		return e.code
	}
	if _, ok := errors.AsType[*cluster.NoResponseError](err); ok {
		return ExitNoResponse
	}
	if _, ok := errors.AsType[*kong.ParseError](err); ok || repository.IsUsageError(err) {
		return ExitUsage
	}
	if _, ok := errors.AsType[*node.ConfigError](err); ok {
		return ExitUsage
	}
	if e, ok := errors.AsType[*client.Error](err); ok {
		return requestExitCode(e)
	}
	return ExitFailure
}

func requestExitCode(e *client.Error) int {
	switch code := client.CodeOf(e); {
	case e.Outcome == kv.Unknown:
		return ExitUnknown
	case code == kv.CodeNotFound:
		return ExitNotFound
	case code == kv.CodeBadRequest, code == kv.CodeBadContext, code == kv.CodeBadSession, code == kv.CodeContextRequired,
		code == kv.CodeTooLarge:
		return ExitUsage
	case code == "" && e.Attempts == 0 && !errors.Is(e, context.Canceled) && !errors.Is(e, context.DeadlineExceeded):
		return ExitUsage // the client rejected the request before sending it
	case code == "":
		return ExitNoResponse
	}
	return ExitFailure
}

// EarlyExit is a panic value that ends a command with the given exit code and no error message. The parser
// uses it after --help and --version.
type EarlyExit int

// EnvPrefix is the prefix of all environment variables that the program reads.
const EnvPrefix = "STARLING_"

// SecretVariable is the environment variable that holds the cluster secret itself.
const SecretVariable = EnvPrefix + "SECRET"
