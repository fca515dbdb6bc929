package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

type DoctorCmd struct {
	ClusterFlags
	OutputFlags

	BeforeStart bool   `help:"Check this machine before the first start of its node, as the user that is to run it."`
	Config      string `type:"path" placeholder:"FILE" help:"With --before-start: the configuration of the node."`
}

// Help is the detail below the flags.
func (*DoctorCmd) Help() string {
	return `It asks all nodes, and prints a line for each thing that is wrong, with what to do about
it: the worst first. FAIL: a node or some requests fail. WARN: somebody has to see to it.
docs/runbook.md tells more. The exit code is 0 if nothing is wrong, 1 if something is, and 6
if no node answers.

Examples:
  starling doctor
  starling doctor --endpoint 192.0.2.1:8701 --secret-file /etc/starling/secret
  starling doctor --before-start --config /etc/starling/node.toml`
}

// Run examines the cluster, or this machine.
func (c *DoctorCmd) Run(ctx context.Context, env *Env, parse ParseFunc) error {
	if c.BeforeStart {
		return c.printFindings(env, Rehearse(ctx, env, parse, c.Config))
	}
	if c.Config != "" {
		return Usagef("--config is for --before-start: give both, or neither")
	}
	cluster, err := c.FetchCluster(ctx)
	if err != nil {
		return err
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return err
	}
	return c.printFindings(env, doctor.Examine(state, env.Now()))
}

// printFindings prints findings, and fails if something is wrong.
func (c *DoctorCmd) printFindings(env *Env, found []doctor.Finding) error {
	err := c.Print(env.Stdout, found, func(p *Page) {
		for _, f := range found {
			p.Linef("%s", f)
		}
	})
	var rows []string
	for _, f := range found {
		if f.Level > doctor.OK && !slices.Contains(rows, string(f.Row)) {
			rows = append(rows, string(f.Row))
		}
	}
	if err != nil || len(rows) == 0 {
		return err
	}
	return fmt.Errorf("see docs/runbook.md: %s", strings.Join(rows, ", "))
}

// ParseFunc parses a serve command line with a new parser for the whole program. The parser must know every command, because
// serve warns about STARLING_ variables that no command uses.
type ParseFunc func(args []string) (*ServeCmd, error)

// Rehearse checks whether a node could start on this machine with the given configuration file, which may be empty.
// It returns the findings, most severe first.
func Rehearse(ctx context.Context, env *Env, parse ParseFunc, configFile string) []doctor.Finding {
	core, warnings := observer.New(zap.WarnLevel)
	log := zap.New(core)
	found := []doctor.Finding{}
	cfg, err := rehearsalConfig(env, parse, configFile, log)
	if err == nil {
		found = node.Rehearse(ctx, cfg, log)
	} else {
		found = append(found, doctor.Finding{Level: doctor.Fail, Row: doctor.NoStart, Text: "the node cannot start: " + err.Error()})
	}
	for _, line := range warnings.All() {
		row, named := line.ContextMap()[doctor.RowField].(string)
		if !named {
			row = string(doctor.NoStart)
		}
		found = append(found, doctor.Finding{Level: doctor.Warn, Row: doctor.Row(row), Text: line.Message})
	}
	doctor.Sort(found)
	return found
}

// rehearsalConfig reads the configuration as starling serve does, and writes nothing.
func rehearsalConfig(env *Env, parse ParseFunc, configFile string, log *zap.Logger) (node.Config, error) {
	args := []string{CommandName}
	if configFile != "" {
		args = append(args, "--"+configFlag+"="+configFile)
	}
	serve, err := parse(args)
	if err != nil {
		return node.Config{}, err
	}
	getenv := env.Getenv
	if !serve.hasIdentity { // it would make a secret of its own
		getenv = func(name string) string {
			if name == SecretVariable {
				return strings.Repeat("00", secret.Least)
			}
			return env.Getenv(name)
		}
	}
	memory, err := serve.planMemory(getenv, containerMemory)
	if err != nil {
		return node.Config{}, err
	}
	logResources(log, memory)
	return serve.nodeConfig(getenv, log)
}
