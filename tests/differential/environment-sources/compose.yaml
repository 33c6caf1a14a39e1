services:
  app:
    image: $IMAGE-preset
    command: [sh, -c, 'note app $$(env | grep -E "^(V_|HOST=|PORT=)" | sort); exec serve 80 up']
    expose: [80]
    env_file: app.env
    environment: [V_BOTH=service, V_EMPTY=, V_SHELL, V_UNSET, V_DOTENV=$FROM_DOTENV, V_DOLLAR=$$HOME, PORT=5432]
