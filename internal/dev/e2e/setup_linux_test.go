//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestSetUpThreeNodes types the commands of the manual's setup, with its addresses, paths and users. The first words of a step say on
// which machines it runs. The test itself plays the part of make and systemd, and performs the steps that the page gives only in prose.
func TestSetUpThreeNodes(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("needs root, to create the node's user")
	}
	if !isolateWithUsers(t, 1<<16) {
		return
	}
	b := newTestbed(t, subnet+"254")
	workstation := newMachine(b, 9)
	nodes := []*machine{newMachine(b, 1), newMachine(b, 2), newMachine(b, 3)}
	places := map[string][]*machine{"On your workstation": {workstation}, "On each machine": nodes, "On the first machine": nodes[:1]}

	_, section, _ := strings.Cut(readRepositoryFile(t, "docs/deploy.md"), "\n## Set up a three-node cluster\n")
	section, _, _ = strings.Cut(section, "\n#")
	for _, step := range numberedStep.FindAllString(section, -1) {
		place, _, _ := strings.Cut(step[len("1. "):], ",")
		if places[place] == nil {
			t.Fatalf("this step does not begin with the machines that it is for:\n%s", step)
		}
		for _, m := range places[place] {
			m.followStep(strings.ReplaceAll(step, "\n   ", "\n"))
		}
		switch {
		case strings.Contains(step, "Copy the directory `setup` to"):
			for _, m := range nodes {
				b.shellf("cp -a %s/setup %s", workstation.term.dir, m.term.dir)
			}
		case strings.Contains(step, "Copy `ca.pem` and `app.token` to"):
			b.shellf("cd %s && cp ca.pem app.token %s", nodes[0].term.dir, workstation.term.dir)
		}
	}

	for _, c := range parseCommands(`
    $ curl -s --cacert ca.pem -H "Authorization: Bearer $(cat app.token)" 'https://192.0.2.3:8701/v1/kv/carts/ann?r=3'
    milk
    $ curl -s --cacert ca.pem -o /dev/null -w '%{http_code}' https://192.0.2.3:8701/v1/kv/carts/ann
    401
    $ curl -s -o /dev/null -w '%{http_code}' http://192.0.2.3:8701/v1/kv/carts/ann
    403`) {
		workstation.typeCommand(c)
	}
	for _, m := range nodes {
		m.typeCommand(pageCommand{text: "! runuser -u nobody -- cat /etc/starling/secret && test ! -e setup"})
	}
}

// A machine is a sandbox with systemd's directories, and with no trace of Starling.
type machine struct {
	testbed

	name, ip string
	term     *terminal
	node     *process
}

func newMachine(b testbed, number int) *machine {
	b.t.Helper()
	m := &machine{testbed: b, name: fmt.Sprint("n", number), ip: fmt.Sprint(subnet, number)}
	home, pid := filepath.Join(b.dir, m.name), strconv.Itoa(b.startSandbox(m.name, m.ip).Process.Pid)
	b.shellf(`set -e; umask 022; mkdir %[1]s; cd %[1]s; touch variables; mkdir -p etc/systemd/system etc/pam.d usr/local/bin var/lib
		grep -E '^(root|nobody):' /etc/passwd >etc/passwd; echo root:x:0: >etc/group
		printf 'auth sufficient pam_rootok.so\nsession required pam_permit.so\n' >etc/pam.d/runuser
		for dir in usr/local/bin var/lib etc; do nsenter -t %[2]s -m mount --bind %[1]s/$dir /$dir; done`, home, pid)
	m.term = &terminal{
		t: b.t, dir: home, enter: []string{"nsenter", "-t", pid, "-n", "-u", "-m", "env", "-C", home}, normalize: strings.TrimSpace,
		env: []string{"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=" + home},
	}
	return m
}

var (
	tomlBlock       = regexp.MustCompile("(?ms)^```toml\n(.*?)^```")
	firstNodeOnly   = regexp.MustCompile(`(?m)^(bootstrap|expect) = .*\n`)
	firstNodeSocket = regexp.MustCompile(`= "192\.0\.2\.1:`)
	unitUser        = regexp.MustCompile(`(?m)^User=(.*)`)
	unitStart       = regexp.MustCompile(`(?m)^ExecStart=(.*)`)
)

// followStep writes the step's configuration file, with the changes that the page describes for this machine, and types its commands.
func (m *machine) followStep(step string) {
	m.t.Helper()
	if block := tomlBlock.FindStringSubmatch(step); block != nil {
		text := firstNodeSocket.ReplaceAllString(strings.Replace(block[1], "n1", m.name, 1), `= "`+m.ip+":")
		if m.name != "n1" {
			text = firstNodeOnly.ReplaceAllString(text, "")
		}
		m.typeCommand(pageCommand{text: "umask 022; cat >/etc/starling/node.toml <<'END'\n" + text + "END"})
	}
	for _, c := range parseCommands(step) {
		m.typeCommand(c)
	}
}

func (m *machine) typeCommand(c pageCommand) {
	m.t.Helper()
	switch {
	case c.text == "make build":
		source, err := filepath.Abs(root)
		m.must(err)
		m.shellf(`cd %s && mkdir bin && ln -s "%s" bin/starling && ln -s "%s/deploy" deploy`, m.term.dir, *binary, source)
	case c.text == "systemctl daemon-reload":
	case c.text == "systemctl enable --now --no-block starling":
		m.startUnit()
	case c.text == "systemctl start starling":
		m.await(m.name+" is ready", func() bool {
			if m.node.hasExited() {
				m.t.Fatalf("%s has exited: %v", m.name, m.node.err)
			}
			status, _ := clustertest.Send(http.MethodGet, m.ip+":8701", "/readyz?synced", "")
			return status == http.StatusOK
		})
	case strings.Contains(c.text, "systemctl"):
		m.t.Fatalf("%s\nwould reach the real systemd: add it to typeCommand", c.text)
	case strings.Contains(c.text, "starling doctor"): // a busy machine can cause warnings, such as for a slow disk
		c.text = "{ " + c.text + " >report || test $? = 1; } && grep -q '^ok' report && ! grep -q FAIL report"
		defer func() {
			report, _ := os.ReadFile(filepath.Join(m.term.dir, "report"))
			m.t.Logf("doctor on %s:\n%s", m.name, report)
		}()
		fallthrough
	default:
		if err := m.term.compareOutput(c.text, c); err != nil {
			m.t.Fatalf("on %s: %s\n%v", m.name, c.text, err)
		}
	}
}

// startUnit runs the command of the installed unit as the unit's user.
func (m *machine) startUnit() {
	m.t.Helper()
	unit, err := os.ReadFile(filepath.Join(m.term.dir, "etc/systemd/system/starling.service"))
	m.must(err)
	user := unitUser.FindStringSubmatch(string(unit))[1]
	argv := slices.Concat(m.term.enter, []string{"setpriv", "--reuid=" + user, "--regid=" + user, "--init-groups", "--pdeathsig=keep"},
		strings.Fields(unitStart.FindStringSubmatch(string(unit))[1]))
	log, err := os.Create(m.term.dir + ".log")
	m.must(err)
	defer log.Close()
	cmd := exec.CommandContext(m.t.Context(), argv[0], argv[1:]...)
	cmd.Env, cmd.Stderr, cmd.SysProcAttr = m.term.env, log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	m.node = m.start(cmd)
}
