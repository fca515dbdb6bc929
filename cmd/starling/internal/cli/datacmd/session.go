package datacmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/kv"
)

// sessionFlags is the option of the commands that can run in a session.
type sessionFlags struct {
	Session string `type:"path" placeholder:"FILE" help:"Keep a session's token in this file, so that reads never go back in time."`
}

// valueClient is a client or one of its sessions.
type valueClient interface {
	Get(ctx context.Context, key kv.Key, r client.Read) (client.Object, error)
	Put(ctx context.Context, key kv.Key, v client.Value, w client.Write) (client.Written, error)
	Patch(ctx context.Context, key kv.Key, patch []byte, w client.Write) (client.Patched, error)
	Delete(ctx context.Context, key kv.Key, w client.Write) (client.Written, error)
	Batch(ctx context.Context, requests []client.BatchRequest, b client.Batch) ([]client.BatchResult, error)
}

// runInSession calls send with the session in the file at path, and saves the new token even if send fails. A missing or
// empty file starts a session. If path is empty, send gets the client itself.
func runInSession[T any](cl *client.Client, path string, send func(valueClient) (T, error)) (result T, err error) {
	if path == "" {
		return send(cl)
	}
	token, err := mergeSessionFile(path, "") // fails before the request if the file cannot be written
	if err != nil {
		return result, base.Usagef("--session: %w", err)
	}
	session := cl.Session(token)
	result, err = send(session)
	if client.CodeOf(err) == kv.CodeBadSession {
		return result, fmt.Errorf("%w; to start one, delete %s", err, path)
	}
	if _, saveErr := mergeSessionFile(path, session.Token()); saveErr != nil {
		return result, errors.Join(err, fmt.Errorf("the request was sent, but its session token was not saved: %w", saveErr))
	}
	return result, err
}

var sessionTokenPattern = regexp.MustCompile(`^[\w-]{0,128}$`)

// mergeSessionFile leaves the larger of token and the file's own token in the file, and returns it. Another command may
// have advanced the file since this one read it.
func mergeSessionFile(path, token string) (_ string, err error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	text, err := os.ReadFile(path)
	stored := strings.TrimSpace(strings.TrimPrefix(string(text), "\ufeff"))
	switch {
	case err != nil:
		return "", err
	case !sessionTokenPattern.MatchString(stored):
		return "", fmt.Errorf("%s does not hold a session token: name a new file to start a session", path)
	case token <= stored || token == "new":
		return stored, nil
	}
	// The file is never truncated, because a command that found it empty would start a new session.
	_, err = fmt.Fprintf(file, "%-*s\n", max(len(text)-1, 0), token)
	return token, err
}
