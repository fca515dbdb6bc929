package admincmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/servecmd"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/api/schema"
)

// DoctorCmd implements starling doctor.
type DoctorCmd struct {
	base.ClusterFlags
	base.OutputFlags

	BeforeStart bool `excludes:"endpoint" help:"Check this machine and --config before a node starts. Run it as the node's user."`
	Rollback    bool `excludes:"before-start" help:"List what blocks a rollback to the previous release, and how to clear it."`

	ScanTime time.Duration `default:"5s" excludes:"before-start,rollback" help:"How long to search nodes of 0.8 for keys with a smaller n."`

	configToCheck string
}

// AfterApply is a kong hook that runs before that of the connection flags. With --before-start, it takes --config away from them,
// because a fault in the file is then a finding.
func (c *DoctorCmd) AfterApply() error {
	if c.BeforeStart {
		c.configToCheck, c.NodeConfig = c.NodeConfig, ""
	}
	return nil
}

// Help returns the long description that --help prints for the command.
func (*DoctorCmd) Help() string {
	return `Checks all nodes and prints each problem with its remedy, most severe first. FAIL means that
a node or some requests are failing. WARN means that something needs attention. See
docs/runbook.md for details. The exit code is 0 if there are no problems, 1 if there are, and
6 if no node responds.

Before an upgrade, run the new binary with --config on each node's machine. It reports what
would refuse clients or requests, or keep that node from starting.

With --rollback, FAIL means that something blocks a rollback, or that a node could not be
checked. WARN names a feature that would stop working, and leaves the exit code at 0. See
docs/upgrading.md.

Examples:
  starling doctor
  starling doctor --endpoint 192.0.2.1:8701 --secret-file /etc/starling/secret
  starling doctor --config /etc/starling/node.toml
  starling doctor --rollback
  starling doctor --before-start --config /etc/starling/node.toml`
}

// Run diagnoses the running cluster, or checks whether a node could start on this machine.
func (c *DoctorCmd) Run(ctx context.Context, env *base.Env, parse servecmd.ParseFunc) error {
	if c.ScanTime <= 0 {
		return base.Usagef("--scan-time cannot be negative or 0: give a duration such as 10m")
	}
	if c.BeforeStart {
		return c.printFindings(env, servecmd.Rehearse(ctx, env, parse, c.configToCheck))
	}
	cluster, err := c.FetchCluster(ctx)
	if status, isStandby := detectStandby(ctx, c.ClusterFlags, err); isStandby {
		if c.Rollback {
			return c.printFindings(env, []doctor.Finding{doctor.ExplainStandbyRollback()})
		}
		return c.printFindings(env, slices.Concat(c.checkRestart(env, parse), status.Examine()))
	}
	if err != nil {
		return err
	}
	state, err := fetchClusterState(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return err
	}
	if c.Rollback {
		return c.printFindings(env, doctor.ExamineRollback(state, env.Now()))
	}
	var found []doctor.Finding
	if slices.ContainsFunc(state.Nodes, doctor.AwaitsUpgrade) {
		found = slices.Concat(c.checkRestart(env, parse), examineUpgrade(ctx, state, c.ScanTime))
	}
	found = append(found, doctor.Examine(state, env.Now())...)
	doctor.Sort(found)
	return c.printFindings(env, found)
}

// checkRestart reports what would keep the node of --config from restarting with this release.
func (c *DoctorCmd) checkRestart(env *base.Env, parse servecmd.ParseFunc) []doctor.Finding {
	if c.NodeConfig == "" {
		return nil
	}
	return servecmd.CheckRestart(env, parse, c.NodeConfig)
}

// printFindings prints the doctor's findings, and returns an error if they call for exit code 1.
func (c *DoctorCmd) printFindings(env *base.Env, found []doctor.Finding) error {
	err := c.Print(env.Stdout, found, func(p *base.Page) {
		for _, f := range found {
			p.Linef("%s", f)
			if f.Command != "" {
				p.Linef("          %s", f.Command)
			}
		}
	})
	switch {
	case err != nil:
		return err
	case !c.Rollback:
		return referToRunbook(found)
	case doctor.BlocksRollback(found):
		return errors.New("the rollback is blocked: resolve each FAIL, and check again; see docs/upgrading.md")
	}
	return nil
}

// referToRunbook returns an error if any finding is a warning or a failure.
func referToRunbook(found []doctor.Finding) error {
	var rows []string
	for _, f := range found {
		if f.Level > doctor.OK && !slices.Contains(rows, string(f.Row)) {
			rows = append(rows, string(f.Row))
		}
	}
	if len(rows) == 0 {
		return nil
	}
	return fmt.Errorf("see docs/runbook.md: %s", strings.Join(rows, ", "))
}
