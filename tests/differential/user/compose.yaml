x-report: &report
  image: $IMAGE-preset
  entrypoint: [sh, -c, 'exec idle $$0 $$(id -u) groups $$(id -G) in $$(pwd) home $$HOME umask $$(umask)']
services:
  by-image: {<<: *report, command: by-image}
  by-file: {<<: *report, command: by-file, user: '12:34', group_add: ['56'], working_dir: /new/directory}
