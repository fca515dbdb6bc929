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
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// Env is what a command touches outside of itself.
type Env struct {
	Stdin          io.Reader
	Stdout, Stderr io.Writer
	IsTerminal     bool // stderr is one
	Now            func() time.Time
	Getenv         func(string) string
	StartNode      func(context.Context, node.Config, *zap.Logger) (RunningNode, error)
}

// RunningNode is a node that was started.
type RunningNode interface {
	// Pending returns what the node is waiting for before it can serve requests and has its own data.
	Pending() []string
	// Wait returns when the node has ended, with what ended it.
	Wait() error
	Close() error
	// Rejoin returns nil if a node that failed so can be started again, in the
	// place of the member whose disk was lost.
	Rejoin(failed error) error
}

// The exit codes. Help lists them.
const (
	ExitFailure    = 1
	ExitUsage      = 2
	ExitNotFound   = 3
	ExitSiblings   = 4
	ExitUnknown    = 5
	ExitNoResponse = 6
)

const ExitCodesHelp = `  0  done
  1  failed; for import and verify: some file did
  2  the command line, the configuration or the request makes no sense
  3  the key has no value
  4  the key has several values
  5  the write may or may not have happened
  6  no node answered`

// exitError is an error that chooses its exit code.
type exitError struct {
	code int
	err  error
}

func (e *exitError) Error() string { return e.err.Error() }

func (e *exitError) Unwrap() error { return e.err }

// WithExitCode returns an error that wraps err and makes the process exit with code.
func WithExitCode(code int, err error) error { return &exitError{code, err} }

// Usagef is an error of who typed the command.
func Usagef(format string, args ...any) error {
	return WithExitCode(ExitUsage, fmt.Errorf(format, args...))
}

// ExitCode is the code that tells err to a script.
func ExitCode(err error) int {
	if err == nil {
		return 0
	}
	if e, ok := errors.AsType[*exitError](err); ok {
		return e.code
	}
	if _, ok := errors.AsType[*kong.ParseError](err); ok || repository.Misused(err) {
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
	case code == kv.CodeBadRequest, code == kv.CodeBadContext, code == kv.CodeContextRequired, code == kv.CodeTooLarge:
		return ExitUsage
	case code == "" && e.Attempts == 0 && !errors.Is(e, context.Canceled) && !errors.Is(e, context.DeadlineExceeded):
		return ExitUsage // it could not be sent
	case code == "":
		return ExitNoResponse
	}
	return ExitFailure
}

// EarlyExit is the exit code with which --help leaves the parser.
type EarlyExit int

// EnvPrefix is the prefix of all environment variables that the program reads.
const EnvPrefix = "STARLING_"

const SecretVariable = EnvPrefix + "SECRET"
