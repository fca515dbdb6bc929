package admincmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/diagnostics/hotkeys"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
	"github.com/starling-kv/starling/node/api/schema"
)

// diagnosticFlags are the flags that slowlog, hotkeys, repair-log and log-level share.
type diagnosticFlags struct {
	base.ClusterFlags
	base.OutputFlags

	Node string `placeholder:"NAME" help:"Use only this node. Default: all nodes."`
}

// SlowLogCmd implements starling slowlog.
type SlowLogCmd struct {
	diagnosticFlags

	Limit int `default:"20" excludes:"reset,threshold" placeholder:"COUNT" help:"Show at most this many requests, up to 1000."`

	Reset     bool           `xor:"change" help:"Empty the slow log."`
	Threshold *time.Duration `xor:"change" placeholder:"DURATION" help:"Log requests that take at least this long, until the node restarts."`
}

// Help returns the long description that --help prints for the command.
func (*SlowLogCmd) Help() string {
	return `Lists the most recent slow HTTP requests and Redis commands of all nodes, newest first. Each node
keeps its last 128 in memory, with their keys but without values. A request is slow from 100 ms,
unless the node's slowlog-threshold says otherwise. Time that a command such as BLPOP spends
waiting for data does not count. WAITED FOR names the replica or stage that took longest.

Examples:
  starling slowlog
  starling slowlog --threshold 20ms
  starling slowlog --reset --node n2`
}

// Run prints the slow log, or empties it, or changes its threshold.
func (c *SlowLogCmd) Run(ctx context.Context, env *base.Env) error {
	switch {
	case c.Reset:
		return callNodes(ctx, env, c.diagnosticFlags, nodeRequest{http.MethodPost, "/slowlog/reset", nil}, "SLOW LOG",
			func(schema.SlowLogThreshold) string { return "emptied" })
	case c.Threshold != nil && *c.Threshold <= 0:
		return base.Usagef("invalid --threshold %v: use a positive duration, such as 20ms", *c.Threshold)
	case c.Threshold != nil:
		body := schema.SlowLogThreshold{Threshold: c.Threshold.String()}
		return callNodes(ctx, env, c.diagnosticFlags, nodeRequest{http.MethodPut, "/slowlog/threshold", body}, "THRESHOLD",
			func(t schema.SlowLogThreshold) string { return t.Threshold })
	}
	var got schema.SlowLog
	if err := c.fetchReport(ctx, "/slowlog?limit="+strconv.Itoa(c.Limit), &got); err != nil {
		return err
	}
	return c.Print(env.Stdout, got, func(p *base.Page) {
		if len(got.Entries) == 0 {
			p.Linef("No slow requests. The threshold is %s.", strings.Join(slices.Compact(slices.Sorted(maps.Values(got.Thresholds))), " or "))
		} else {
			p.AddRow("TIME (UTC)", "NODE", "TOOK", "WAITED FOR", "QUORUM", "CLIENT", "REQUEST")
		}
		for _, e := range got.Entries {
			p.AddRow(e.At.UTC().Format(time.DateTime), e.Node, formatSlowTime(e.Microseconds),
				cmp.Or(e.WaitedFor.String(), "-"), cmp.Or(e.Quorum.String(), "-"),
				strings.TrimSpace(e.Client+" "+base.Printable(e.ClientName)), formatRequest(e))
		}
		printSilentNodes(p, "Requests at", got.Silent)
	})
}

// formatSlowTime keeps whole milliseconds, so that a request never looks shorter than its longest wait.
func formatSlowTime(microseconds int64) string {
	if microseconds < 100_000 {
		return formatLatency(float64(microseconds) / 1e6)
	}
	return fmt.Sprintf("%.0f ms", float64(microseconds)/1e3)
}

// formatRequest describes the request of a slow log entry in one line.
func formatRequest(e slowlog.Entry) string {
	words := []string{e.Protocol, e.Command}
	for _, key := range e.Keys {
		words = append(words, base.Printable(e.Bucket)+"/"+base.Printable(string(key)))
	}
	if len(e.Keys) == 0 && e.Bucket != "" {
		words = append(words, "in "+base.Printable(e.Bucket))
	}
	if e.Pipelined > 0 {
		words = append(words, fmt.Sprintf("(last of %d pipelined commands)", e.Pipelined))
	}
	if e.Status != 0 {
		words = append(words, fmt.Sprintf("(status %d)", e.Status))
	}
	if e.Traceparent != "" {
		words = append(words, "traceparent "+e.Traceparent)
	}
	return strings.Join(words, " ")
}

// HotKeysCmd implements starling hotkeys.
type HotKeysCmd struct {
	diagnosticFlags

	Limit int `default:"20" placeholder:"COUNT" help:"Show at most this many keys, up to 1000."`
}

// Help returns the long description that --help prints for the command.
func (*HotKeysCmd) Help() string {
	return `Lists the keys that received the most HTTP requests and Redis commands in the last 30 to 60
seconds. Each node samples one in 64 of its clients' requests, so the rates are estimates, and a
rate that rests on only a few samples is rough.

Examples:
  starling hotkeys
  starling hotkeys --limit 5 -o json`
}

// Run prints the busiest keys.
func (c *HotKeysCmd) Run(ctx context.Context, env *base.Env) error {
	var got schema.HotKeys
	if err := c.fetchReport(ctx, "/hotkeys?limit="+strconv.Itoa(c.Limit), &got); err != nil {
		return err
	}
	return c.Print(env.Stdout, got, func(p *base.Page) {
		if len(got.Keys) == 0 {
			p.Linef("No recent samples. Each node samples one request in %d.", hotkeys.SampleInterval)
		} else {
			p.AddRow("READS/S", "WRITES/S", "SAMPLES", "KEY")
		}
		for _, k := range got.Keys {
			p.AddRow(formatTwoDigits(k.Reads), formatTwoDigits(k.Writes), humanize.Comma(int64(k.Samples)),
				base.Printable(k.Bucket)+"/"+base.Printable(string(k.Key)))
		}
		printSilentNodes(p, "Requests at", got.Silent)
	})
}

// LogLevelCmd implements starling log-level.
type LogLevelCmd struct {
	diagnosticFlags

	Level string `arg:"" optional:"" help:"The new level: debug, info, warn or error. Omit it to show the current level."`
}

// Help returns the long description that --help prints for the command.
func (*LogLevelCmd) Help() string {
	return `A change takes effect immediately, and lasts until the node restarts. It does not silence the
audit log. The exit code is 1 if a node is down or cannot make the change. The other nodes still
make it.

Examples:
  starling log-level
  starling log-level debug --node n2
  starling log-level info`
}

// Run prints or changes the log level of the nodes.
func (c *LogLevelCmd) Run(ctx context.Context, env *base.Env) error {
	request := nodeRequest{http.MethodGet, "/log-level", nil}
	if c.Level != "" {
		if !slices.Contains([]string{"debug", "info", "warn", "error"}, c.Level) {
			return base.Usagef("invalid log level %q: use debug, info, warn or error", c.Level)
		}
		request.method, request.body = http.MethodPut, schema.LogLevel{Level: c.Level}
	}
	return callNodes(ctx, env, c.diagnosticFlags, request, "LEVEL", func(l schema.LogLevel) string { return l.Level })
}

// findNodes returns the admin endpoints of all members and joining nodes, or of the node that --node names.
func (f diagnosticFlags) findNodes(ctx context.Context) ([]base.AdminEndpoint, error) {
	cluster, err := f.FetchCluster(ctx)
	if err != nil {
		return nil, err
	}
	nodes := base.FindAdminEndpoints(ctx, cluster, func(n schema.Node) bool {
		return n.Name == f.Node || f.Node == "" && (n.Member || n.Alive)
	})
	if len(nodes) == 0 {
		return nil, base.Usagef("the cluster has no node named %q: see starling status", f.Node)
	}
	return nodes, base.CheckAnyReachable(nodes)
}

// fetchReport gets a report on the whole cluster, or on the node that --node names. The path must have a query.
func (f diagnosticFlags) fetchReport(ctx context.Context, path string, into any) error {
	cluster, err := f.FetchCluster(ctx)
	if err != nil {
		return err
	}
	first := base.FindAnyAdminEndpoint(ctx, cluster)
	if first.Err != nil {
		return first.Err
	}
	if f.Node != "" {
		err = base.GetJSON(ctx, first.URL+"/node/"+url.PathEscape(f.Node)+path+"&self=true", into)
	} else {
		err = base.GetJSON(ctx, first.URL+path, into)
	}
	return base.StripErrorCode(err)
}

func printSilentNodes(p *base.Page, subject string, silent map[string]string) {
	for _, name := range slices.SortedFunc(maps.Keys(silent), base.CompareNames) {
		p.Linef("%s %s are not included: %s", subject, name, silent[name])
	}
}

// nodeRequest is an admin request that affects only the node that receives it.
type nodeRequest struct {
	method, path string
	body         any // sent as JSON, unless it is nil
}

// sendTo sends the request to one node, and decodes the JSON response into the last argument.
func (r nodeRequest) sendTo(ctx context.Context, n base.AdminEndpoint, into any) (err error) {
	var content []byte
	if r.body != nil {
		if content, err = json.Marshal(r.body); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeoutCause(ctx, base.RequestTimeout, base.TimeoutError(base.RequestTimeout))
	defer cancel()
	response, err := base.Send(ctx, r.method, n.URL+r.path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	defer response.Close() //nolint:errcheck // the body is only read
	return json.NewDecoder(io.LimitReader(response, base.MaxResponseBytes)).Decode(into)
}

// callNodes sends a request to each chosen node concurrently, and prints a table of the responses. Each node receives
// the user's own token, so its audit log names the user. A node that fails does not stop the others.
func callNodes[T any](ctx context.Context, env *base.Env, f diagnosticFlags, r nodeRequest, heading string, describe func(T) string) error {
	nodes, err := f.findNodes(ctx)
	if err != nil {
		return err
	}
	responses := base.CallEach(nodes, func(n base.AdminEndpoint) (response T, err error) {
		err = r.sendTo(ctx, n, &response)
		return response, err
	})
	out := struct {
		Nodes  map[string]T      `json:"nodes"`
		Failed map[string]string `json:"failed,omitempty"`
	}{make(map[string]T), make(map[string]string)}
	var failed error
	for i, n := range nodes {
		if err := base.StripErrorCode(n.Err); err != nil {
			out.Failed[n.Name], failed = err.Error(), errors.Join(failed, fmt.Errorf("%s: %w", n.Name, err))
		} else {
			out.Nodes[n.Name] = responses[i]
		}
	}
	err = f.Print(env.Stdout, out, func(p *base.Page) {
		p.AddRow("NODE", heading)
		for i, n := range nodes {
			if n.Err != nil {
				p.AddRow(n.Name, "(failed)")
			} else {
				p.AddRow(n.Name, describe(responses[i]))
			}
		}
	})
	return errors.Join(err, base.PartialFailure(failed))
}
