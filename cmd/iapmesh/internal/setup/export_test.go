package setup

import (
	"context"
	"os"
)

// CheckAllow validates only the plan's --allow answer.
func CheckAllow(ctx context.Context, p *Plan) error {
	_, err := DescribeAllow(ctx, p)
	return err
}

// DescribeAllow is like CheckAllow, but also returns the interview's description of a valid answer.
func DescribeAllow(ctx context.Context, p *Plan) (string, error) {
	return (&Interview{plan: p}).checkAllow(ctx)
}

// InstallUpTo simulates a Create that is killed after the first done installation steps. It returns the
// total number of steps.
func InstallUpTo(p *Plan, done int) (int, error) {
	data, err := os.OpenRoot(p.DataDir)
	if err != nil {
		return 0, err
	}
	defer data.Close()

	files, err := p.configFiles(owner{})
	if err != nil {
		return 0, err
	}

	j, steps, err := p.installSteps(data, append([]file{{path: p.Profile}}, files...), owner{})
	if err == nil {
		err = j.write(p.journalFile())
	}

	for _, step := range steps[:min(done, len(steps))] {
		if err == nil {
			err = step()
		}
	}
	return len(steps), err
}
